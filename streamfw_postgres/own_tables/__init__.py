"""A service's own tables as queues: reading their definitions, checking them, and claiming, settling and inserting
rows.

A *hook* is the user's own SQL for an outcome: `on_done=`, `on_retry=` or `on_dead=`.
"""
