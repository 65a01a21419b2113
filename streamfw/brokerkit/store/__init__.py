"""Code that the database brokers share for the transactions of handlers, and of callers who publish with ``using=``."""
