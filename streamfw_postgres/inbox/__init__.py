"""The inbox's *marks* in Postgres: its records of handled messages, by which it recognizes duplicates."""
