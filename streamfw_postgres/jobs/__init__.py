"""Stores the records of jobs, which hold their state, progress and result, in Postgres."""
