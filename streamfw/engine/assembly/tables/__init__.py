"""Decides on which of the app's brokers each own table is."""
