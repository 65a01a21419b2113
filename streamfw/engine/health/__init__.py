"""The records of a subscriber's failures, waits and outages, from which health and `status` explain its state.

A *trouble* is an error of an activity that is being retried, such as fetching. A *streak* is the failures of a handler
since its last success.
"""
