"""Reads the change events of Debezium, for subscribers to its topics.

    @subscriber("shop.public.orders", codec=DebeziumEnvelope())
    async def follow(change: Change[Order] | None) -> None: ...

A handler may take a `Change`, or only the new row. Debezium also writes a tombstone after each delete, which is None.
Events that are no changes of rows, such as those of transactions, cannot be decoded.
"""

from .events import DebeziumEnvelope

__all__ = ["DebeziumEnvelope"]
