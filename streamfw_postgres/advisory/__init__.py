"""Claims messages by advisory locks (``form="advisory"``): a lock of one session holds each claimed row, or
each key.
"""
