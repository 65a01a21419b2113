"""Unique messages in the standard table, and changes of waiting ones. The async functions are work; see `database`.

Theory of operation
    The row of a key lists the rows of its message, one per group. So the table of messages needs no index for it.
    A request locks the key's row, and then the listed rows that still wait. Claims pass over those until the commit,
    so a row that stands for a request sees the changes of its transaction.

    A request inserts its own rows first, and removes those that it does not need. Under ``repeatable read``, locking a
    row that is gone locks its gap. Without a later row, that gap would be the place of all new messages.
"""

from __future__ import annotations

import hashlib
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import msgspec

from streamfw.brokerkit import header_column
from streamfw.contracts.unique import has_expired, placement
from streamfw.errors import BrokerRefused
from streamfw.message import Outgoing, Unique
from streamfw.util.clock import wall_time

from .database import SECOND, Database, Dialect, Record, Session, chunks, slots
from .layout import CONTENT, delete_messages
from .schema import as_key

_LISTED = msgspec.json.Decoder(dict[int, str])  # row ids, with message ids because ``truncate`` may reset the former
_LOOK: Final = 2000  # rows behind a replaced one that are searched for its key
_PAGE: Final = 500
_AGAIN: Final = "created = created + 1"  # so the late success of an earlier delivery does not end the new request
_SET_CONTENT: Final = ", ".join([f"{column} = ?" for column in CONTENT])


class _Row(NamedTuple):
    id: int
    message_id: str
    consumer: int
    token: int | None
    leased_until: int | None
    due: int | None
    deliveries: int
    priority: int
    key: str | None
    headers: bytes | None


_COLUMNS: Final = (
    "id, message_id, consumer, token, leased_until, due, attempts + recovered, priority, message_key, headers"
)


class UniqueKeys:
    """The unique keys of one queue, within one transaction."""

    def __init__(self, session: Session, dialect: Dialect, name: str) -> None:
        self._session = session
        self._dialect = dialect
        self._name = name
        self._prefix = hashlib.sha256(as_key(name)).digest()[:16]
        self._all = [self._prefix, self._prefix + b"\xff"]  # no UTF-8 begins with that byte

    async def probe(self, key: str) -> None:
        """Fail as ``locked`` instead of waiting, if another transaction has this key. For several writers."""
        sql = f"select 1 from streamfw_unique where id = ? {self._dialect.lock} nowait"
        await self._session.rows(sql, [self._prefix + as_key(key)])

    async def request(
        self,
        message: Outgoing,
        unique: Unique,
        content: Sequence[object],
        now: int,
        insert: Callable[[], Awaitable[None]],
    ) -> None:
        """Publish to each group for which no message with this key waits, or replace those that do, and set
        `Unique.placed`. `insert` adds a row with this `content` for each group, which is `created` at `now`."""
        session = self._session
        dialect = self._dialect
        key = self._prefix + as_key(unique.key)
        sql = f"insert into streamfw_unique values (?, ?, ?, ?) {dialect.on_conflict(['id'])}"
        await session.many(sql, [(key, "", b"{}", 0)])
        sql = f"select message_id, listed, expires from streamfw_unique where id = ? {dialect.lock}"
        ((known, raw, expires),) = await session.rows(sql, [key])
        ((last,),) = await session.rows("select coalesce(max(id), 0) from streamfw_message")
        await insert()
        sql = "select consumer, id from streamfw_message where id > ? and created = ? and message_id = ?"
        fresh = {row[0]: row[1] for row in await session.rows(sql, [last, now, message.message_id])}
        seen = await self._rows(listed := _LISTED.decode(raw))
        # A lock on a claimed row would hold up its settlement.
        free = await self._rows(_without(listed, [row for row in seen if row.token is not None]), dialect.skip_locked)
        replaces = unique.if_waiting == "replace"
        waiting = [row for row in free if row.token is None and (replaces or not row.deliveries)]
        expired = [row for row in waiting if not replaces and _has_expired(row)]
        waiting = [row for row in waiting if row not in expired]
        served = fresh.keys() & {row.consumer for row in waiting}
        listed = {row.id: row.message_id for row in (*seen, *free) if row not in expired}
        in_window = expires > await session.now() and {row.consumer for row in expired} != fresh.keys()
        unique.placed = placement(unique, message.message_id, known, bool(waiting), served == fresh.keys(), in_window)
        if unique.placed.how == "replaced":
            unique.replaced = tuple({row.message_id for row in waiting})
            listed = _without(listed, waiting)
            doubles = [await self._replace(row, fresh, message, content) for row in waiting]
        else:
            doubles = [fresh.pop(consumer) for consumer in (list(fresh) if in_window else served)]
            await session.many(f"update streamfw_message set {_AGAIN} where id = ?", [[row.id] for row in waiting])
        await delete_messages(session, dialect, doubles)
        if fresh:
            listed |= dict.fromkeys(fresh.values(), message.message_id)
            expires = await session.now() + int(unique.window * SECOND) if unique.window else 0
            sql = "update streamfw_unique set message_id = ?, listed = ?, expires = ? where id = ?"
            await session.many(sql, [(message.message_id, msgspec.json.encode(listed), expires, key)])

    async def _rows(self, listed: Mapping[int, str], lock: str = "") -> list[_Row]:
        table = self._dialect.indexed("streamfw_message")
        rows = list[Record]()
        for some in chunks(list(listed)):
            rows += await self._session.rows(f"select {_COLUMNS} from {table} where id in ({slots(some)}) {lock}", some)
        return [row for row in map(_Row._make, rows) if row.message_id == listed[row.id]]

    async def _replace(self, old: _Row, fresh: dict[int, int], message: Outgoing, content: Sequence[object]) -> int:
        """Put a message in the place of the old row, so that frequent replacing does not keep it at the end of a
        backlog. It stays at the end if it might overtake another message of its key. Return the row to delete."""
        new = fresh.get(old.consumer)
        delayed = message.delay or old.due or (old.leased_until or 0) > 0
        if new is None or delayed or (old.key, old.priority) != (message.key, message.priority):
            return old.id
        if old.key is not None:
            sql = f"select message_key from {self._dialect.indexed('streamfw_message', 'streamfw_message_next')} "
            sql += "where consumer = ? and due is null and priority = ? and id > ? and id < ? limit ?"
            behind = await self._session.rows(sql, [old.consumer, old.priority, old.id, new, _LOOK])
            if len(behind) == _LOOK or any(row[0] == old.key for row in behind):
                return old.id
        now = await self._session.now()  # its age starts anew; `created` has to change in any case, as with `_AGAIN`
        sql = "update streamfw_message set created = case when created < ? then ? else created + 1 end, "
        sql += f"attempts = 0, recovered = 0, {_SET_CONTENT} where id = ?"
        await self._session.many(sql, [(now, now, *content, old.id)])
        fresh[old.consumer] = old.id
        return new

    async def note_copies(self, consumers: Sequence[int]) -> None:
        """List the copies that these new groups have got of the kept messages."""
        keys: Sequence[Record] = ()
        with suppress(BrokerRefused):  # the table may wait for a migration
            sql = f"select id, listed from streamfw_unique where id >= ? and id < ? {self._dialect.lock}"
            keys = await self._session.rows(sql, self._all)
        if not keys:
            return
        copies = defaultdict[int, dict[int, str]](dict)
        sql = f"select copies, id, message_id from streamfw_message where consumer in ({slots(consumers)})"
        for original, row_id, message_id in await self._session.rows(sql, consumers):
            copies[original][row_id] = message_id
        for key, raw in keys:
            listed = _LISTED.decode(raw)
            if more := {row_id: text for original in listed for row_id, text in copies[original].items()}:
                sql = "update streamfw_unique set listed = ? where id = ?"
                await self._session.many(sql, [(msgspec.json.encode(listed | more), key)])

    async def _waiting(self, message_id: str | None, key: str | None) -> list[_Row]:
        """Lock and return the rows of a message that no subscriber has."""
        if key is not None:
            sql = "select listed from streamfw_unique where id = ?"
            found = await self._session.rows(sql, [self._prefix + as_key(key)])
            listed = _LISTED.decode(found[0][0]) if found else {}
        else:
            sql = "select m.id, m.message_id from streamfw_consumer c join streamfw_message m on m.consumer = c.id "
            found = await self._session.rows(sql + "where queue = ? and message_id = ?", [self._name, message_id])
            listed = {row[0]: row[1] for row in found}
        rows = await self._rows(listed, self._dialect.skip_locked)
        now = await self._session.now()
        return [row for row in rows if row.token is None or (row.leased_until or 0) <= now]

    async def cancel(self, message_id: str | None, key: str | None) -> bool:
        """See `UniqueMessages.cancel`. It also ends the window, unless a request has the key."""
        if not (rows := await self._waiting(message_id, key)):
            return False
        await delete_messages(self._session, self._dialect, [row.id for row in rows])
        where = "id >= ? and id < ? and message_id = ?"
        values = [*self._all, message_id]
        if key is not None:
            where = "id = ?"
            values = [self._prefix + as_key(key)]
        sql = f"select id from streamfw_unique where {where} and expires > 0 {self._dialect.skip_locked}"
        keys = await self._session.rows(sql, values)
        await self._session.many("update streamfw_unique set expires = 0 where id = ?", keys)
        return True

    async def reschedule(self, message_id: str | None, key: str | None, delay: float) -> bool:
        """See `UniqueMessages.reschedule`. The pause of an ordered retry goes on holding its key."""
        rows = await self._waiting(message_id, key)
        now = await self._session.now()
        due = now + int(delay * SECOND) + 1
        for row in rows:
            # No mark stays beside `due`, because an earlier release would reschedule the mark instead.
            times: tuple[int | None, int | None] = None if row.token is None else row.leased_until, due
            if not delay:
                times = -now, None  # see `standard_rows`
            elif row.token is None and (row.leased_until or 0) > 0:
                times = due, None
            sql = "update streamfw_message set leased_until = ?, due = ?, headers = ? where id = ?"
            await self._session.many(sql, [(*times, header_column.rescheduled(row.headers, delay), row.id)])
        return bool(rows)


def _has_expired(row: _Row) -> bool:
    return has_expired(header_column.readable(row.headers), wall_time())


def _without(listed: Mapping[int, str], rows: Sequence[_Row]) -> dict[int, str]:
    return {row_id: listed[row_id] for row_id in listed.keys() - {row.id for row in rows}}


async def sweep(database: Database, pages: int = sys.maxsize) -> None:
    """Remove the keys whose messages are gone and whose window is over. Raises `BrokerError`."""
    select = f"select id, listed, expires from {database.dialect.indexed('streamfw_unique')}"

    async def finished(session: Session, after: bytes) -> tuple[bytes, list[Record]]:
        page = await session.rows(f"{select} where id > ? order by id limit ?", [after, _PAGE])
        over = [row for row in page if row[2] < await session.now()]
        stored = set[int]()
        for some in chunks([row_id for row in over for row_id in _LISTED.decode(row[1])]):
            sql = f"select id from streamfw_message where id in ({slots(some)})"
            stored.update([row[0] for row in await session.rows(sql, some)])
        last = page[-1][0] if len(page) == _PAGE else b""
        return last, [row for row in over if stored.isdisjoint(_LISTED.decode(row[1]))]

    async def remove(session: Session, keys: Sequence[Record]) -> None:
        sql = f"{select} where id in ({slots(keys)})"
        locked = await session.rows(f"{sql} {database.dialect.skip_locked}", [row[0] for row in keys])
        unchanged = set(map(tuple, locked)) & set(map(tuple, keys))
        await session.many("delete from streamfw_unique where id = ?", [row[:1] for row in unchanged])

    after = b""
    for _ in range(pages):
        after, keys = await database.read(partial(finished, after=after))
        if keys:
            await database.write(partial(remove, keys=keys))
        if not after:
            return
