"""Tracked messages and the relays of outboxes, in their tables."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

import msgspec

from streamfw.brokerkit import header_column
from streamfw.contracts.store.addresses import StoredAddresses
from streamfw.contracts.store.relays import ALL_ROWS, HeldRows, KnownRelay, RelayRegistry
from streamfw.contracts.store.tracked import TRACKED, StoreTransaction, TrackedMessages
from streamfw.errors import BrokerRefused
from streamfw.message import Message, Outgoing

from .addresses import SqlAddresses
from .database import SECOND, Database, Record, Session, chunks, slots
from .layout import delete_messages
from .queues import Queues, text_mistake
from .schema import as_key
from .units import SqlUnit

# A held row is stored with the priority 0. Then it gets this one, and a negative digest of its key as an expired
# lease. So the index of leases finds it by key, and other messages pay for no further index.
_INDEXED: Final = -1
_PAGE: Final = 1000  # rows that are indexed together
_TERMS: Final = 200  # of a union; SQLite allows 500

_HELD = "outbox.%.to-%.%"  # the names of held queues, for ``like``


class SqlTracked(TrackedMessages):
    """See `TrackedMessages`."""

    def __init__(self, database: Database) -> None:
        self._database = database

    async def _add(self, session: Session, broker: str, messages: Sequence[Outgoing], again: float) -> None:
        now = await session.now()
        rows = []
        for one in sorted(messages, key=lambda one: one.message_id):
            if mistake := text_mistake(f"{one.message_id}{one.key or ''}{''.join(one.headers)}"):
                raise BrokerRefused(mistake)
            keys = as_key(one.message_id), as_key(one.headers.get(TRACKED, "1"))
            content = one.message_id, one.key, header_column.encode(one.headers), one.body
            rows.append((*keys, broker, now + int(again * SECOND), now, *content))
        sql = "insert into streamfw_tracked values (?, ?, ?, ?, ?, ?, ?, ?, ?) "
        await session.many(sql + self._database.dialect.on_conflict(["id", "receipt"]), rows)

    async def add(self, broker: str, messages: Sequence[Outgoing], again: float) -> None:
        """See `TrackedMessages.add`."""
        await self._database.write(lambda session: self._add(session, broker, messages, again))

    async def add_in(self, unit: StoreTransaction, broker: str, messages: Sequence[Outgoing], again: float) -> None:
        """See `TrackedMessages.add_in`."""
        assert isinstance(unit, SqlUnit)
        await unit.join()
        await unit.open.run(lambda session: self._add(session, broker, messages, again))

    async def acknowledge(self, receipts: Sequence[tuple[str, str]]) -> None:
        """See `TrackedMessages.acknowledge`."""
        sql = "delete from streamfw_tracked where id = ? and receipt = ?"
        rows = sorted(receipts)
        await self._database.join(lambda session: session.many(sql, [list(map(as_key, one)) for one in rows]))

    async def end(self, ids: Sequence[str]) -> None:
        """See `TrackedMessages.end`."""
        rows = [[as_key(one)] for one in sorted(ids)]
        await self._database.write(lambda session: session.many("delete from streamfw_tracked where id = ?", rows))

    async def overdue(self) -> Sequence[tuple[str, float]]:
        """See `TrackedMessages.overdue`."""

        async def work(session: Session) -> list[tuple[str, float]]:
            now = await session.now()
            sql = "select broker, min(due) from streamfw_tracked group by broker"
            return [(broker, (now - due) / SECOND) for broker, due in await session.rows(sql) if due <= now]

        return await self._database.read(work)

    async def due(self, broker: str, again: float, limit: int) -> Sequence[Message]:
        """See `TrackedMessages.due`."""

        async def work(session: Session) -> list[Message]:
            now = await session.now()
            sql = "select created, id, receipt, message_id, message_key, headers, body from streamfw_tracked "
            sql += f"where broker = ? and due <= ? order by due limit ? {self._database.dialect.skip_locked}"
            rows = sorted(await session.rows(sql, [broker, now, limit]), key=lambda row: tuple(row[:3]))
            later = [(now + int(again * SECOND), *row[1:3]) for row in rows]
            await session.many("update streamfw_tracked set due = ? where id = ? and receipt = ?", later)
            return [
                Message(
                    name=broker, body=body, message_id=message_id, key=key, timestamp=created / SECOND,
                    raw_headers=header_column.readable(headers),
                )
                for created, _, _, message_id, key, headers, body in rows
            ]  # fmt: skip

        return await self._database.write(work)

    async def waiting(self) -> tuple[int, float]:
        """See `TrackedMessages.waiting`."""

        async def work(session: Session) -> tuple[int, float]:
            ((count, oldest),) = await session.rows("select count(*), min(created) from streamfw_tracked")
            return count, (await session.now() - oldest) / SECOND if count else 0.0

        return await self._database.read(work)


class SqlRelays(RelayRegistry, HeldRows):
    """See `RelayRegistry` and `HeldRows`."""

    def __init__(self, database: Database, queues: Queues) -> None:
        self._database = database
        self._queues = queues
        self._consumer: int | None = None

    async def announce(self, queue: str, relay: KnownRelay, seconds: float) -> None:
        """See `RelayRegistry.announce`. The group is committed first, so every transaction after `since` sees it."""
        if self._consumer is None:
            self._consumer = await self._database.write(lambda s: self._queues.register(s, queue, relay.group))
        key = as_key("\0".join([queue, relay.app, relay.target, relay.group]))

        async def work(session: Session) -> None:
            now = await session.now()
            known = await session.rows(
                "select since from streamfw_relay where id = ? and consumer = ?", [key, self._consumer]
            )
            sql = "insert into streamfw_relay values (?, ?, ?, ?, ?, ?) "
            sql += self._database.dialect.on_conflict(["id"], ["relay", "consumer", "since", "alive_until"])
            times = known[0][0] if known else now, now + int(seconds * SECOND)
            await session.run(sql, [key, queue, msgspec.json.encode(relay), self._consumer, *times])

        await self._database.write(work)

    async def look(self, queue: str) -> tuple[Sequence[KnownRelay], Sequence[str]]:
        """See `RelayRegistry.look`."""

        async def work(session: Session) -> tuple[list[KnownRelay], list[str]]:
            now = await session.now()
            groups = await self._queues.groups(session, queue, create=False)
            relays = []
            sql = "select relay, consumer, since, alive_until from streamfw_relay where queue = ? order by 4 desc"
            for raw, consumer, since, until in await session.rows(sql, [queue]):
                relay = msgspec.json.decode(raw, type=KnownRelay)
                began = since / SECOND if groups.get(relay.group) == consumer else None
                relays.append(msgspec.structs.replace(relay, since=began, alive=until > now))
            sql = "select distinct queue from streamfw_consumer c where queue > ? and queue < ? "
            # MySQL turns ``exists`` into a join, which reads all rows of these queues.
            first = "select 1 from streamfw_message m where m.consumer = c.id and"
            sql += f"and coalesce(({first} m.due is null limit 1), ({first} m.due <= ? limit 1)) is not null"
            return relays, [row[0] for row in await session.rows(sql, [f"{queue}.to-", f"{queue}.to.", now])]

        return await self._database.read(work)

    async def find(self, queues: Sequence[str], keys: Sequence[str]) -> Sequence[tuple[str, str]]:
        """See `RelayRegistry.find`."""
        found: dict[str, str] = {}
        for queue in queues:
            for some in chunks(keys):
                sql = "select distinct message_key from streamfw_message m join streamfw_consumer c "
                sql += f"on c.id = m.consumer where c.queue = ? and m.due is null and message_key in ({slots(some)})"
                found = {row[0]: queue for row in await self._database.rows(sql, [queue, *some])} | found
        return list(found.items())

    async def move(self, source: str, destination: str) -> int:
        """See `RelayRegistry.move`."""

        async def work(session: Session) -> int:
            consumers = list((await self._queues.groups(session, source)).values())
            sql = (
                f"select id, headers, token, leased_until from streamfw_message where consumer in ({slots(consumers)})"
            )
            now = await session.now()
            sql += f" and (due is null or due <= ?) order by id {self._database.dialect.lock}"
            rows = await session.rows(sql, [*consumers, now])
            if any(token is not None and until > now for _, _, token, until in rows):
                return 0
            groups = await self._queues.groups(session, destination)
            sql = f"update streamfw_message set priority = 0 where consumer in ({slots(consumers)}) and priority = ?"
            await session.run(sql, [*consumers, _INDEXED])
            await self._queues.copy(session, groups, [(row[0], row[1]) for row in rows], anew=False)
            await delete_messages(session, self._database.dialect, [row[0] for row in rows])
            return len(rows)

        moved = await self._database.write(work)
        self._queues.on_stored([destination])
        return moved

    def addresses(self) -> StoredAddresses:
        """See `RelayRegistry.addresses`."""
        return SqlAddresses(self._database.dialect, self._database.read, self._database.join)

    def held(self) -> HeldRows:
        """See `RelayRegistry.held`."""
        return self

    def _held_rows(self, consumer: int, priority: int) -> str:
        """Return the end of a query for the rows of a held queue with one of its two priorities."""
        dialect = self._database.dialect
        table = dialect.indexed("streamfw_message", "streamfw_message_next")
        return f"from {table} where consumer = {consumer:d} and {dialect.null_range('due')} and priority = {priority:d}"

    async def _consumers(self, queues: Sequence[str]) -> dict[int, str]:
        sql = "select id, queue from streamfw_consumer where queue in"
        found = [await self._database.rows(f"{sql} ({slots(some)})", some) for some in chunks(queues)]
        return {row[0]: row[1] for rows in found for row in rows}

    async def listed(self, targets: Sequence[str]) -> Sequence[tuple[int, str, str | None]]:
        """See `HeldRows.listed`."""
        return await self.oldest(targets, ALL_ROWS, ())

    async def oldest(
        self, targets: Sequence[str], limit: int, without: Sequence[str]
    ) -> Sequence[tuple[int, str, str | None]]:
        """See `HeldRows.oldest`. It begins again if a queue was created meanwhile, which may have an earlier row."""
        ranges = " or ".join(["(queue > ? and queue < ?)"] * len(targets))
        bounds = [f"{target}{end}" for target in targets for end in "./"]

        async def work(session: Session) -> list[tuple[int, str, str | None]]:
            queues: dict[int, str] = {}
            rows: Sequence[Record] = ()
            while True:
                known = await session.rows(f"select id, queue from streamfw_consumer where {ranges}", bounds)
                former = queues
                queues = {row[0]: row[1] for row in known if row[1] not in without}
                if queues.keys() <= former.keys():
                    return sorted((row[0], former[row[1]], row[2]) for row in rows)
                ends = [self._held_rows(consumer, priority) for consumer in queues for priority in (0, _INDEXED)]
                order = f"order by due, priority, id limit {limit:d}"
                rows = await session.rows(_union([f"select id, consumer, message_key {end} {order}" for end in ends]))

        return await self._database.read(work)

    async def counted(self, queues: Sequence[str], after: int) -> Sequence[tuple[str, int, int]]:
        """See `HeldRows.counted`."""
        if not (consumers := await self._consumers(queues)):
            return ()
        ends = [self._held_rows(consumer, priority) for consumer in consumers for priority in (0, _INDEXED)]
        counts = [f"select max(consumer) c, count(*) n, max(id) newest {end} and id > {after:d}" for end in ends]
        sql = f"select c, sum(n), max(newest) from ({_union(counts)}) u where n > 0 group by c"
        return [(consumers[row[0]], int(row[1]), row[2]) for row in await self._database.rows(sql)]

    async def held_keys(self, queues: Sequence[str], keys: Sequence[str]) -> Sequence[str]:
        """See `HeldRows.held_keys`. A key with the digest of a held one only takes the way through the held queue."""
        table = self._database.dialect.indexed("streamfw_message", "streamfw_message_held")
        by_digest = {_digest(key): key for key in keys}
        found = set[str]()
        for consumer in await self._consumers(queues):
            await self._index(consumer)
            held = f"select 1 from {table} where consumer = {consumer:d} and leased_until = k.digest "
            held += "and leased_until is not null and message_key is not null limit 1"
            for some in chunks(list(by_digest), _TERMS):
                wanted = " union all ".join(f"select {digest:d} as digest" for digest in some)
                rows = await self._database.rows(f"select digest from ({wanted}) k where ({held}) is not null")
                found.update(by_digest[row[0]] for row in rows)
        return list(found)

    async def _index(self, consumer: int) -> None:
        """Make the new rows of a held queue known by their keys."""

        async def work(session: Session, rows: Sequence[Record]) -> None:
            digests = " ".join(f"when {row[0]:d} then {_digest(row[1] or ''):d}" for row in rows)
            sql = f"update {self._database.dialect.indexed('streamfw_message')} set priority = {_INDEXED:d}, "
            sql += f"leased_until = case id {digests} end where id in ({slots(rows)}) and consumer + 0 = {consumer:d}"
            await session.run(sql, [row[0] for row in rows])

        new = f"select id, message_key {self._held_rows(consumer, 0)} order by due, priority, id limit {_PAGE:d}"
        while rows := await self._database.rows(new):
            await self._database.write(partial(work, rows=rows))
            if len(rows) < _PAGE:
                return

    async def read(self, ids: Sequence[int]) -> Mapping[int, Message]:
        """See `HeldRows.read`."""
        found: dict[int, Message] = {}
        for some in chunks(ids):
            sql = "select id, created, message_id, message_key, headers, body from streamfw_message m "
            queue = "(select queue from streamfw_consumer c where c.id = m.consumer)"
            # After a failover, an id may belong to a row of any other queue.
            rows = await self._database.rows(f"{sql} where id in ({slots(some)}) and {queue} like ?", [*some, _HELD])
            for row_id, created, message_id, key, headers, body in rows:
                found[row_id] = Message(
                    name="", body=body, message_id=message_id, key=key, timestamp=created / SECOND,
                    raw_headers=header_column.readable(headers),
                )  # fmt: skip
        return found

    async def remove(self, ids: Sequence[int]) -> None:
        """See `HeldRows.remove`."""
        await self._database.write(lambda session: delete_messages(session, self._database.dialect, ids))

    async def remove_read(self, rows: Mapping[int, Message]) -> None:
        """See `HeldRows.remove_read`."""
        dialect = self._database.dialect

        async def work(session: Session) -> None:
            same: list[int] = []
            for some in chunks(sorted(rows)):
                sql = f"select id, created from {dialect.indexed('streamfw_message')} where id in ({slots(some)})"
                found = await session.rows(f"{sql} {dialect.lock}", some)
                same += [row_id for row_id, created in found if created / SECOND == rows[row_id].timestamp]
            if same:
                await delete_messages(session, dialect, same)

        await self._database.write(work)

    async def take_turn(self, name: str, token: int, seconds: float) -> bool:
        """See `HeldRows.take_turn`. A turn is a row among the relays, with its token as the consumer."""
        key = as_key(name)
        dialect = self._database.dialect

        async def work(session: Session) -> bool:
            now = await session.now()
            sql = "insert into streamfw_relay values (?, ?, ?, 0, 0, 0) "
            await session.run(sql + dialect.on_conflict(["id"], ["since"]), [key, name, b""])  # locks the row
            sql = "update streamfw_relay set consumer = ?, alive_until = ? where id = ? and (consumer = ? "
            await session.run(f"{sql} or alive_until <= ?)", [token, now + int(seconds * SECOND), key, token, now])
            ((owner,),) = await session.rows("select consumer from streamfw_relay where id = ?", [key])
            return bool(owner == token)

        return await self._database.write(work)


def _digest(key: str) -> int:
    return -1 - (int.from_bytes(hashlib.blake2b(as_key(key), digest_size=8).digest()) >> 2)


def _union(queries: Sequence[str]) -> str:
    """Return one query for the rows of all."""
    if len(queries) > _TERMS:
        return _union([_union(some) for some in chunks(queries, _TERMS)])
    return " union all ".join(f"select * from ({query}) q" for query in queries)
