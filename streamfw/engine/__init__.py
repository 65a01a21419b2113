"""Runs what an app declares, on any broker.

`assembly/` builds an app: it checks the declarations, and makes one plan for each subscriber. `runtime/` takes messages
from a source to their handlers, and settles the outcomes. `publishing/` sends messages to their brokers. `limits/`
makes handlers wait for a `Limit`, and `health/` keeps the records from which the runtime explains a stall.
"""
