"""Stores which groups are paused."""
