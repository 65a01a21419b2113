"""A Django application for an existing ledger."""
