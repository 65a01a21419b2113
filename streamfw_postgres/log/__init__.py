"""Log tables, which keep messages in order for shared readers: their schema, source object, appends and reads."""
