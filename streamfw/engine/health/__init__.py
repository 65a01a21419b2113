"""The records of a subscriber's failures, waits and outages, from which health and `status` explain its state."""
