"""Generates the function that calls a handler with its arguments, and the wrappers around that function."""
