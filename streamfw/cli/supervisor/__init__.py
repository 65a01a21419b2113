"""Runs an app in worker processes under a parent."""
