"""The lease form: a claim writes a token and an expiry into each row."""
