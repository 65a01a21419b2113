"""Turns declarations into one checked plan for each subscriber, without I/O."""
