"""Consuming from JetStream: pull requests, leases, notes and suspects. Begin with `source`."""
