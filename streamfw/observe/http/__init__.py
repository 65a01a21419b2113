"""Health and metrics over HTTP, for ``streamfw run --http`` (extra ``http``)."""
