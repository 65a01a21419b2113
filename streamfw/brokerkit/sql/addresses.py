"""The addresses of brokers, in the table of relays."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Protocol, TypeVar

import msgspec

from streamfw.contracts.store.addresses import StoredAddresses, UsedAddress, list_of
from streamfw.contracts.store.relays import KnownRelay

from .database import Dialect, Session, Work, slots
from .schema import as_key
from .unique import UniqueKeys

T = TypeVar("T")


class _Run(Protocol):
    def __call__(self, work: Work[T], /) -> Awaitable[T]: ...


class _Keys(UniqueKeys):
    def id_of(self, key: str) -> bytes:
        """Return the id of a key's row."""
        return self._prefix + as_key(key)


class SqlAddresses(StoredAddresses):
    """See `StoredAddresses`. `read` and `write` run work, maybe in a caller's transaction."""

    def __init__(self, dialect: Dialect, read: _Run, write: _Run) -> None:
        self._dialect = dialect
        self._read = read
        self._write = write

    async def used(self, queue: str) -> Sequence[UsedAddress]:
        """See `StoredAddresses.used`."""

        async def work(session: Session) -> list[UsedAddress]:
            sql = "select relay, alive_until > ? from streamfw_relay where queue in (?, ?) order by since, id"
            rows = await session.rows(sql, [await session.now(), queue, list_of(queue)])
            relays = [(msgspec.json.decode(raw, type=KnownRelay), alive) for raw, alive in rows]
            return [UsedAddress(relay.app, relay.target, bool(alive)) for relay, alive in relays]

        return await self._read(work)

    async def note(self, queue: str, app: str, target: str) -> None:
        """See `StoredAddresses.note`."""
        name = list_of(queue)
        values = [as_key("\0".join([name, app, target])), name, msgspec.json.encode(KnownRelay(app, target))]
        sql = f"insert into streamfw_relay values (?, ?, ?, 0, 0, 0) {self._dialect.on_conflict(['id'])}"
        await self._write(lambda session: session.run(sql, values))

    async def latest_key(self, keys: Sequence[tuple[str, str]]) -> int | None:
        """See `StoredAddresses.latest_key`."""

        async def work(session: Session) -> int | None:
            ids = [_Keys(session, self._dialect, queue).id_of(key) for queue, key in keys]
            rows = await session.rows(f"select id, listed from streamfw_unique where id in ({slots(ids)})", ids)
            latest = {row[0]: max(msgspec.json.decode(row[1], type=dict[int, str]), default=0) for row in rows}
            return ids.index(max(latest, key=latest.__getitem__)) if latest else None

        return await self._read(work)
