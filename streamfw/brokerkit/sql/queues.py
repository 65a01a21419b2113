"""Groups, and publishing into the standard table. The async functions are work; see `database`."""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, Self, TypeAlias

from streamfw.broker import REPLY_PREFIX
from streamfw.brokerkit.leases.rows import new_token
from streamfw.errors import PublishError, Rejected, TooLarge, Unroutable
from streamfw.message import Outgoing

from .database import SECOND, Dialect, Session, Work, chunks, slots
from .inserts import Inserts
from .layout import CONTENT
from .unique import UniqueKeys

_Write: TypeAlias = Callable[[Work[Mapping[str, int]]], Awaitable[Mapping[str, int]]]
_COLUMNS: Final = ("consumer", "due", "priority", "created", "copies", *CONTENT)
_INTO: Final = f"insert into streamfw_message ({', '.join(_COLUMNS)})"


def _copying(**changed: str) -> str:
    """Return an insert of copies, without its condition. `changed`: expressions for the columns that differ."""
    return f"{_INTO} select {', '.join([changed.get(column, column) for column in _COLUMNS])} from streamfw_message"


_INSERT: Final = f"{_INTO} values ({', '.join(['?'] * len(_COLUMNS))})"
_COPY_KEPT: Final = _copying(consumer="?", copies="coalesce(copies, id)") + " where id in ({}) order by id"
_COPY: Final = _copying(consumer="?", due="null", created="coalesce(?, created)", copies="?", headers="?")
_ABANDONED: Final = 3600 * SECOND  # until the reply inbox of a killed process is removed


class Queues:
    """The queues of one database. `max_body`: bytes. `on_stored` gets the names of committed messages.

    A back end that has routes to tables of the service sets `inserts`.
    """

    inserts: Inserts | None = None
    _create_apart: Callable[[str], Awaitable[Mapping[str, int]]] | None = None

    def __init__(self, dialect: Dialect, max_body: int, on_stored: Callable[[Iterable[str]], None]) -> None:
        self.dialect = dialect
        self.max_body = max_body
        self.on_stored = on_stored

    def in_long_transaction(self, write: _Write) -> Self:
        """Return queues that let `write` commit a new queue at once, or other publishers would wait for its row."""
        queues = copy.copy(self)
        queues._create_apart = lambda name: write(partial(self.groups, name=name))
        return queues

    def name_mistake(self, name: str) -> str:
        """Return why this cannot be the name of a queue or group, or an empty string."""
        mistake = text_mistake(name)
        longest = self.dialect.longest_name
        if not mistake and longest is not None and len(name.encode()) > longest:
            return f"the name {name[:60]!r} has more than {longest} bytes"
        return mistake

    async def groups(self, session: Session, name: str, create: bool = True) -> Mapping[str, int]:
        """Return the groups of a queue with their ids. `create`: a new queue gets the empty group."""
        sql = "select grp, id from streamfw_consumer where queue = ?"
        rows = await session.rows(sql, [name])
        if not rows and create:
            if self._create_apart is not None:
                return await self._create_apart(name)
            insert = "insert into streamfw_consumer (queue, grp, founder) values (?, '', 1)"
            await session.run(f"{insert} {self.dialect.on_conflict(['queue', 'founder'])}", [name])
            rows = await session.rows(f"{sql} {self.dialect.latest}", [name])
        return {row[0]: row[1] for row in rows}

    async def register(self, session: Session, name: str, group: str) -> int:
        """Register a group, and return its id. The first one takes over what was kept."""
        await self.dialect.take_turn(session, name)
        groups = await self.groups(session, name)
        now = await session.now()
        if (known := groups.get(group, groups.get(""))) is not None:
            await session.run("update streamfw_consumer set grp = ?, seen = ? where id = ?", [group, now, known])
            return known
        await session.run("insert into streamfw_consumer (queue, grp, seen) values (?, ?, ?)", [name, group, now])
        return (await self.groups(session, name))[group]

    async def register_all(self, session: Session, name: str, groups: Sequence[str]) -> None:
        """Register groups together. If they are the first ones, each gets what was kept."""
        await self.dialect.take_turn(session, name)
        kept = (await self.groups(session, name)).get("")
        consumers = [await self.register(session, name, group) for group in groups]
        if kept is None:
            return
        rows = await session.rows("select id from streamfw_message where consumer = ? order by id", [kept])
        for some in chunks([row[0] for row in rows]):
            for consumer in consumers[1:]:
                await session.run(_COPY_KEPT.format(slots(some)), [consumer, *some])
        if rows and consumers[1:]:
            await UniqueKeys(session, self.dialect, name).note_copies(consumers[1:])

    async def withdraw(self, session: Session, name: str, group: str) -> int:
        """See `Administration.withdraw`."""
        await self.dialect.take_turn(session, name)
        groups = await self.groups(session, name, create=False)
        if group not in groups:
            return 0
        if len(groups) == 1 and not name.startswith(REPLY_PREFIX):
            await session.run("update streamfw_consumer set grp = '', seen = null where id = ?", [groups[group]])
        else:
            await session.run("delete from streamfw_consumer where id = ?", [groups[group]])
        return await session.run("delete from streamfw_message where consumer = ?", [groups[group]])

    async def note_readers(self, session: Session, consumers: Sequence[int]) -> None:
        """Note that these groups are being read, and remove abandoned reply inboxes."""
        now = await session.now()
        await session.many("update streamfw_consumer set seen = ? where id = ?", [(now, one) for one in consumers])
        sql = "select queue, grp from streamfw_consumer where seen < ? and substr(queue, 1, ?) = ?"
        for name, group in await session.rows(sql, [now - _ABANDONED, len(REPLY_PREFIX), REPLY_PREFIX]):
            await self.withdraw(session, name, group)

    def refusal(self, message: Outgoing) -> PublishError | None:
        """Return an error if the table cannot store a message."""
        if len(message.body) > self.max_body and not message.stored:
            why = f"its body of {len(message.body)} bytes is larger than max_body={self.max_body}"
            return TooLarge(why, name=message.name, message_id=message.message_id)
        why = self.name_mistake(message.name) or text_mistake(message.message_id + (message.key or ""))
        if message.headers.pairs:
            why = why or text_mistake("".join([name for name, _ in message.headers.pairs]).replace("\0", ""))
        if not -(2**31) <= message.priority < 2**31:
            why = f"priority={message.priority} is not between -2**31 and 2**31"
        if not 0 <= message.delay < 10**9:
            why = f"delay={message.delay!r} is not a number of seconds from now"
        return Rejected(why, name=message.name, message_id=message.message_id) if why else None

    async def store(self, session: Session, messages: Sequence[Outgoing]) -> list[PublishError | None]:
        """Store messages where their routes lead. Return one answer per message."""
        if self.inserts is None or not self.inserts.routes:
            return await self._store(session, messages)
        own = partial(self.inserts.store, session, self.refusal)
        return await self.inserts.routes.divided(messages, partial(self._store, session), own)

    async def _store(self, session: Session, messages: Sequence[Outgoing]) -> list[PublishError | None]:
        """Insert a row for each message and group."""
        answers: list[PublishError | None] = []
        known: dict[str, Mapping[str, int]] = {}
        rows: list[Sequence[object]] = []
        now = await session.now()
        for one in messages:
            if (error := self.refusal(one)) is None:
                groups = known.get(one.name) or await self.groups(session, one.name, one.kept)
                known[one.name] = groups
                if one.kept or any(groups):
                    due = now + int(one.delay * SECOND) + 1 if one.delay else None
                    content = one.message_id, one.key, self.dialect.stored_headers(one), one.body
                    copies = copies_of(groups)
                    new = [(consumer, due, one.priority, now, copies, *content) for consumer in groups.values()]
                    if one.unique is None:
                        rows += new
                    else:
                        await session.many(_INSERT, rows)
                        rows = []
                        keys = UniqueKeys(session, self.dialect, one.name)
                        await keys.request(one, one.unique, content, now, partial(session.many, _INSERT, new))
                else:
                    error = Unroutable("nobody has subscribed to it", name=one.name, message_id=one.message_id)
            answers.append(error)
        await session.many(_INSERT, rows)
        return answers

    async def copy(
        self, session: Session, groups: Mapping[str, int], rows: Sequence[tuple[object, object]], anew: bool = True
    ) -> None:
        """Copy messages to `groups`. `rows`: their ids and new encoded headers. `anew`: with a new timestamp."""
        now = await session.now() if anew else None
        values = []
        for row_id, headers in rows:
            copies = copies_of(groups)
            values += [(consumer, now, copies, headers, row_id) for consumer in groups.values()]
        await session.many(f"{_COPY} where id = ?", values)


def copies_of(groups: Mapping[str, int]) -> int | None:
    """Return a value for the column `copies`. It is negative, so that it is no id."""
    return -new_token() if len(groups) > 1 else None


def text_mistake(text: str) -> str:
    """Return why a text column cannot store a text, or an empty string."""
    if "\0" in text:
        return f"{text[:60]!r} has a NUL character"
    if not text.isascii() and text.encode("utf-8", "replace").decode() != text:
        return f"{text[:60]!r} has lone surrogates, which are no text"
    return ""
