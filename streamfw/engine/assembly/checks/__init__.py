"""Finds mistakes in declarations, and describes how to correct them."""
