"""Runs what an app declares, on any broker.

`assembly/` checks the declarations and makes one plan for each subscriber. `runtime/` is the way in, from a source to a
handler and its outcome. `publishing/` is the way out.
"""
