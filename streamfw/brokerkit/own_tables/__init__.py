"""A service's own tables as queues, on any SQL database. A back end supplies the statements.

This builds on `brokerkit.leases`. It needs the statements of `OwnTableStatements`, and those of `ClaimTransaction` for
row locks. A back end describes a table by plain `facts` from its catalog. The checks at the start (`validation`), the
values of new and requeued rows (`role_values`), and status and requeue (`admin_logic`) read only these facts. A back
end keeps its SQL and its own rules, such as rights.
"""

from .options import QueueTable

__all__ = ["QueueTable"]
