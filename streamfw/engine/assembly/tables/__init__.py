"""Decides on which of the app's brokers each own table is: a table of the user's that is read as a queue."""
