"""Enforces each `Limit` of a subscriber.

A limit bounds how many handlers run at once, or how many start per period. `limit_setup` decides whether the process, a
store or the source enforces a limit, and `limiter` makes handlers wait. A `gate` counts in one process, and
`reservations` counts over all processes in a store. What a back end supplies is in `streamfw.contracts.limits`.
"""
