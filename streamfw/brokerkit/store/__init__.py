"""Code that the SQL stores share for the transactions of handlers, and of callers who publish with ``using=``."""
