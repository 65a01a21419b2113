"""The errors of handlers as text, for the log and for dead letters."""
