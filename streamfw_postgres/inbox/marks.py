"""Marks of handled messages, in the table of the inbox."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from typing import TypeAlias

from asyncpg import Record

from streamfw.broker import UnitOfWork
from streamfw.brokerkit.combining import Combined
from streamfw.contracts.store.marks import MarkId, Marks, MarkStore, owner_name
from streamfw.errors import BrokerRefused
from streamfw_postgres.access import Access
from streamfw_postgres.errors import DRIVER_ERRORS, translated
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.sessions.shared import SharedConnection
from streamfw_postgres.store.transaction import PostgresUnit

from .early import EarlyMarks, Wanted
from .status import InboxStatus, read_inbox
from .tables import INBOX, InboxStatements

__all__ = ["PostgresMarkStore", "PostgresMarks"]

_STEP = 2_000  # marks that one statement removes
Mark: TypeAlias = tuple[str, str]
"""A consumer and a message id."""
_LONGEST = 600  # characters that always fit into the index


class PostgresMarks(Marks):
    """See `Marks`. `ready` checks the table before the first statement.

    The statements of one consumer's handlers are combined, except in their own transactions. Each such statement has
    its own `role`, so that a locked mark delays no other consumer. `renewing` has the session for renewals.
    """

    tagged = True

    def __init__(
        self,
        role: Callable[[], DedicatedConnection],
        renewing: SharedConnection,
        schema: str,
        ready: Callable[[], Awaitable[None]],
    ) -> None:
        self._role = role
        self._ready = ready
        self._renewing = renewing
        names = ("ADD", "KNOWN", "PROBE", "TAKEN", "CLAIM", "FINISH", "RELEASE", "RENEW", "OWN", "PRUNE", "EXPIRE")
        early = ("EARLY", "EARLY_PLAIN", "EARLY_SINGLE", "AFTER_ACK", "WITH_ACK", "INSERTED", "UNMARK")
        self._sql = {name: placed(getattr(InboxStatements, name), schema) for name in (*names, *early)}
        self._combined: dict[tuple[str, str], Combined[Wanted, float | None]] = {}

    def _together(self, name: str, consumer: str) -> Combined[Wanted, float | None]:
        if (name, consumer) not in self._combined:
            self._combined[name, consumer] = Combined(partial(_answers, self._role().fetch, self._sql[name]))
        return self._combined[name, consumer]

    async def add(self, consumer: str, ids: Sequence[str], unit: UnitOfWork | None = None) -> Collection[str]:
        """See `Marks.add`."""
        await self._ready()
        wanted = list(dict.fromkeys(ids))
        if unit is None:
            added = await self._together("ADD", consumer)(_rows(consumer, wanted))
        elif not isinstance(unit, PostgresUnit):
            raise BrokerRefused("the inbox cannot use this transaction: it is not one of this Postgres broker")
        else:
            rows = _rows(consumer, wanted)
            early = unit.terms.marks
            known = early.answers(rows) if isinstance(early, EarlyMarks) else None
            try:
                added = await _answers(unit.link.fetch, self._sql["ADD"], rows, known)
            except DRIVER_ERRORS as error:
                raise translated(error, "marking a message in the inbox") from error
        return [one for one, new in zip(wanted, added, strict=True) if new]

    def early(self, consumer: str, ids: Sequence[str]) -> EarlyMarks | None:
        """See `Marks.early`. An id that the table might refuse is left to `add`, where it fails only its message."""
        fit = [one for one in ids if one.isascii() and "\0" not in one and len(consumer) + len(one) <= _LONGEST]
        rows = _rows(consumer, fit)
        rows = [row for row in rows if row[-1] is None]  # the early statements write no former tag
        return EarlyMarks(self._sql, rows) if rows else None

    def keep_early(self, marks: object) -> bool:
        """See `Marks.keep_early`."""
        return isinstance(marks, EarlyMarks) and marks.keep_if_new()

    async def known(self, consumer: str, ids: Sequence[str]) -> Collection[str]:
        """See `Marks.known`."""
        await self._ready()
        wanted = list(dict.fromkeys(ids))
        found = await self._together("KNOWN", consumer)(_rows(consumer, wanted))
        return {one for one, known in zip(wanted, found, strict=True) if known}

    async def _committed(self, consumer: str, ids: Sequence[str], unit: UnitOfWork) -> Collection[str]:
        if not isinstance(unit, PostgresUnit):
            return await self.known(consumer, ids)
        await self._ready()
        fetch = unit.link.fetch
        message_ids = sorted({MarkId.of(one).message_id for one in ids})
        try:
            if inserted := [row[0] for row in await fetch(self._sql["PROBE"], consumer, message_ids)]:
                await fetch(f"{self._sql['UNMARK']} returning 1", consumer, inserted)
            if len(inserted) == len(message_ids):
                return ()
            found = await _answers(fetch, self._sql["KNOWN"], _rows(consumer, ids))
        except DRIVER_ERRORS as error:
            raise translated(error, "looking for a message in the inbox") from error
        return {one for one, known in zip(ids, found, strict=True) if known}

    async def taken(self, consumer: str, owner: str, ids: Sequence[str]) -> Mapping[str, float]:
        """See `Marks.taken`."""
        await self._ready()
        wanted = list(dict.fromkeys(ids))
        found = await self._together("TAKEN", consumer)(_rows(consumer, wanted, owner))
        return {one: seconds for one, seconds in zip(wanted, found, strict=True) if seconds is not None}

    async def own(self, owner: str) -> None:
        """See `Marks.own`."""
        await self._ready()
        await self._role().fetch(self._sql["OWN"], owner)

    async def claim(self, consumer: str, ids: Sequence[str], owner: str, lease: float) -> Mapping[str, float]:
        """See `Marks.claim`."""
        self._renewing.serve(lease)
        await self._ready()
        wanted = list(dict.fromkeys(ids))
        found = await self._together("CLAIM", consumer)(_rows(consumer, wanted, owner, lease))
        taken = {one: seconds for one, seconds in zip(wanted, found, strict=True) if seconds is not None}
        if any(seconds < 0 for seconds in taken.values()):
            raise BrokerRefused(f"a newer process uses the inbox owner {owner_name(owner)!r}")
        return taken

    async def renew(self, owner: str, lease: float, claims: Collection[Mark]) -> None:
        """See `Marks.renew`."""
        if claims:
            consumers, ids = zip(*claims, strict=True)
            await self._renewing.fetch(self._sql["RENEW"], owner, lease, list(consumers), list(ids))

    async def finish(self, consumer: str, ids: Sequence[str], owner: str) -> None:
        """See `Marks.finish`."""
        await self._together("FINISH", consumer)(_rows(consumer, ids, owner))

    async def release(self, consumer: str, ids: Sequence[str], owner: str) -> None:
        """See `Marks.release`."""
        await self._together("RELEASE", consumer)(_rows(consumer, ids, owner))

    async def prune(self, age: float, limit: int) -> int:
        """See `Marks.prune`."""
        await self._ready()
        return await self._role().count(self._sql["PRUNE"], age, limit)

    async def expire(self, consumers: Collection[str], age: float, limit: int) -> int:
        """See `Marks.expire`."""
        await self._ready()
        return await self._role().count(self._sql["EXPIRE"], age, limit, list(consumers))


def _rows(consumer: str, ids: Sequence[str], owner: str = "", lease: float = 0.0) -> list[Wanted]:
    return [
        (consumer, one.message_id, one.tag, one.content, one.copy_of, one.published, one.keep, owner, lease, one.former)
        for one in map(MarkId.of, ids)
    ]


async def _answers(
    fetch: Callable[..., Awaitable[Sequence[Record]]],
    sql: str,
    rows: Sequence[Wanted],
    known: dict[Wanted, float | None] | None = None,
) -> Sequence[float | None]:
    """Return the statement's answer for each row, or None. A statement can change a mark only once, so rows of the same
    mark take turns."""
    answers = known or {}
    while turn := {row[:2]: row for row in reversed(rows) if row not in answers}:
        found = {(r[0], r[1]): r[2] for r in await fetch(sql, *map(list, zip(*turn.values(), strict=True)))}
        answers.update((row, found.get(mark)) for mark, row in turn.items())
    return [answers[row] for row in rows]


class PostgresMarkStore(MarkStore):
    """See `MarkStore`."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self._schema = access.settings.schema
        self._marks: PostgresMarks | None = None

    def marks(self) -> Marks:
        """See `MarkStore.marks`."""
        self._access.check_open()
        if self._marks is None:
            renewing = SharedConnection("inbox", self._access.renewing)
            self._marks = PostgresMarks(
                partial(self._access.shared, "inbox"), renewing, self._schema, partial(self._access.require, INBOX)
            )
        return self._marks

    async def inbox(self) -> Sequence[InboxStatus]:
        """Return what the inbox knows of each subscriber. Reads the whole table. Raises `BrokerError`."""
        await self._access.require(INBOX)
        return await read_inbox(self._access.patient, self._schema)

    async def prune_inbox(self, age: float) -> int:
        """Remove the marks that are older than `age` seconds, in small steps. Return their number. Messages that come
        again later count as new. Raises `BrokerError`."""
        removed = 0
        marks = self.marks()
        while count := await marks.prune(age, _STEP):
            removed += count
        return removed
