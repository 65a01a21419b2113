"""What the SQL stores share about the transactions of handlers and callers."""
