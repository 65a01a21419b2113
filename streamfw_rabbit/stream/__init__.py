"""Consuming from streams: one reader per group, and a stored offset.

An offset is *open* from the fetch of its message until its settlement. The group's position is the lowest open offset,
and is the one that is stored.
"""
