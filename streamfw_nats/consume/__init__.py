"""Consumes from JetStream: pull requests, leases, the stored state of retried messages, and crash recovery.

Begin with `source`, which uses all other modules.

A *NAK* is a negative acknowledgement. It returns a message to the server, perhaps with a delay.
"""
