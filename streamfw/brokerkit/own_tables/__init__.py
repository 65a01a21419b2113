"""A service's own tables as queues, on any SQL database.

An *own table* is an existing table of the user, such as ``email_job``, that a subscriber reads as a queue. `QueueTable`
describes it. A *role* is an option of `QueueTable` that names a column, such as ``due="run_at"``. A row is *pending*
while it belongs to the queue and is not finished, so that a claim may take it. A *route* leads the name of a message to
an own table, instead of the standard table.

This package builds on `brokerkit.leases`, and has the logic that all databases share. A back end keeps its SQL and its
own rules, such as privileges. It supplies:
- the statements of `OwnTableStatements`, and those of `ClaimTransaction` for claims by row locks;
- a description of the table from its catalog, as the plain structs of `facts`.

The checks at the start (`validation`), the values of new and requeued rows (`role_values`), and status and requeue
(`admin_logic`) read only these facts.
"""

from streamfw.vocabulary.queue_table import QueueTable

__all__ = ["QueueTable"]
