"""Runs blocking handlers in threads or child processes. A *target* is a handler that a child process runs."""
