"""Stores the records of jobs in Postgres."""
