"""Enforces each `Limit` of a subscriber.

`limit_setup` decides who keeps a limit, and `limiter` makes handlers wait. A `gate` counts in one process, and
`reservations` counts over all processes in a store. What a back end supplies is in `streamfw.contracts.limits`.
"""
