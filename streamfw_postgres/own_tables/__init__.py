"""A service's own tables as queues: reading their definitions, checking them, and claiming, settling and inserting
rows.
"""
