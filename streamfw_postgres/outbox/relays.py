"""The relays of an outbox, in their table."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from streamfw.brokerkit import header_column
from streamfw.contracts.store.addresses import StoredAddresses
from streamfw.contracts.store.relays import ALL_ROWS, HeldRows, KnownRelay, RelayRegistry, RelayStore
from streamfw.message import Message
from streamfw_postgres.access import Access
from streamfw_postgres.schema.identifiers import placed

from .addresses import PostgresAddresses
from .relay_tables import (
    ANNOUNCE_SQL,
    ARRIVE_SQL,
    COUNT_SQL,
    FIND_SQL,
    HELD_KEYS_SQL,
    LIST_SQL,
    LOOK_SQL,
    MOVE_SQL,
    READ_SQL,
    RELAYS,
    REMOVE_READ_SQL,
    REMOVE_SQL,
    TURN_SQL,
)


class PostgresRelayRegistry(RelayRegistry, HeldRows):
    """See `RelayRegistry` and `HeldRows`. One relay uses it."""

    def __init__(self, access: Access, available: Callable[[str], None]) -> None:
        self._access = access
        self._schema = access.settings.schema
        self._available = available
        self._role = access.shared("outbox")
        self._slow = access.shared("outbox", 120.0)  # reads whole queues
        self._consumer: int | None = None

    async def announce(self, queue: str, relay: KnownRelay, seconds: float) -> None:
        """See `RelayRegistry.announce`. The group is committed first, so every transaction after `since` sees it."""
        await self._access.require(RELAYS)
        known = (queue, relay.app, relay.target, relay.group, list(relay.aliases))
        if self._consumer is None and not relay.emit:
            await self._role.fetch(placed(ARRIVE_SQL, self._schema), *known)
            self._consumer = await self._role.value(self._access.statements.register_group, queue, relay.group)
        values = (*known, self._consumer, seconds)
        await self._role.fetch(placed(ANNOUNCE_SQL, self._schema), *values)

    async def look(self, queue: str) -> tuple[Sequence[KnownRelay], Sequence[str]]:
        """See `RelayRegistry.look`."""
        sql = placed(LOOK_SQL, self._schema)
        relays, filled = await self._role.row(sql, queue)
        return [KnownRelay(*one) for one in relays], filled

    async def find(self, queues: Sequence[str], keys: Sequence[str]) -> Sequence[tuple[str, str]]:
        """See `RelayRegistry.find`. It reads these queues."""
        return [(key, queue) for key, queue in await self._slow.fetch(placed(FIND_SQL, self._schema), queues, keys)]

    async def move(self, source: str, destination: str) -> int:
        """See `RelayRegistry.move`."""
        await self._role.fetch(self._access.statements.ensure_queue, destination)
        moved = await self._slow.count(placed(MOVE_SQL, self._schema), source, destination)
        if moved:
            self._available(destination)
        return moved

    def addresses(self) -> StoredAddresses:
        """See `RelayRegistry.addresses`."""
        return PostgresAddresses(self._schema, lambda sql, values: self._role.value(sql, *values))

    def held(self) -> HeldRows:
        """See `RelayRegistry.held`."""
        return self

    async def listed(self, targets: Sequence[str]) -> Sequence[tuple[int, str, str | None]]:
        """See `HeldRows.listed`."""
        return await self.oldest(targets, ALL_ROWS, ())

    async def oldest(
        self, targets: Sequence[str], limit: int, without: Sequence[str]
    ) -> Sequence[tuple[int, str, str | None]]:
        """See `HeldRows.oldest`."""
        rows = await self._slow.fetch(placed(LIST_SQL, self._schema), targets, limit, without)
        return [(row[0], row[1], row[2]) for row in rows]

    async def counted(self, queues: Sequence[str], after: int) -> Sequence[tuple[str, int, int]]:
        """See `HeldRows.counted`."""
        rows = await self._slow.fetch(placed(COUNT_SQL, self._schema), queues, after)
        return [(row[0], row[1], row[2]) for row in rows]

    async def held_keys(self, queues: Sequence[str], keys: Sequence[str]) -> Sequence[str]:
        """See `HeldRows.held_keys`."""
        return [row[0] for row in await self._slow.fetch(placed(HELD_KEYS_SQL, self._schema), queues, keys)]

    async def read(self, ids: Sequence[int]) -> Mapping[int, Message]:
        """See `HeldRows.read`."""
        rows = await self._slow.fetch(placed(READ_SQL, self._schema), ids)
        return {
            row_id: Message(
                name="", body=body, message_id=message_id, key=key, timestamp=created,
                raw_headers=header_column.readable(headers),
            )
            for row_id, created, message_id, key, headers, body in rows
        }  # fmt: skip

    async def remove(self, ids: Sequence[int]) -> None:
        """See `HeldRows.remove`."""
        await self._role.count(placed(REMOVE_SQL, self._schema), ids)

    async def remove_read(self, rows: Mapping[int, Message]) -> None:
        """See `HeldRows.remove_read`."""
        times = [message.timestamp for message in rows.values()]
        await self._role.count(placed(REMOVE_READ_SQL, self._schema), list(rows), times)

    async def take_turn(self, name: str, token: int, seconds: float) -> bool:
        """See `HeldRows.take_turn`."""
        return bool(await self._role.count(placed(TURN_SQL, self._schema), name, token, seconds))


class PostgresRelayStore(RelayStore):
    """See `RelayStore`. `available` wakes the subscribers of a queue."""

    def __init__(self, access: Access, available: Callable[[str], None]) -> None:
        self._access = access
        self._available = available

    def relays(self) -> RelayRegistry:
        """See `RelayStore.relays`."""
        self._access.check_open()
        return PostgresRelayRegistry(self._access, self._available)
