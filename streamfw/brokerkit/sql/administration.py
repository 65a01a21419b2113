"""Status, waiting messages and dead letters of the standard table."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Sequence
from functools import partial

from streamfw.brokerkit import header_column
from streamfw.brokerkit.own_tables.letters import copied_row
from streamfw.brokerkit.suspects import ALONE
from streamfw.contracts.administration import LETTERS_PER_PAGE, DeadLetters, QueueStatus
from streamfw.errors import NotPutBack
from streamfw.message import DUE, ORIGIN, ORIGIN_GROUP, Headers, Message, original_headers

from .database import SECOND, Database, Record, Session, chunks, slots
from .layout import delete_messages
from .own_administration import restore
from .queues import Queues

_MOST_IDS = 500  # message ids in one statement
_CONTENT = "m.message_id, m.message_key, m.attempts, m.created, m.headers, m.body"
_OF_QUEUE = "from streamfw_consumer c join streamfw_message m on m.consumer = c.id where c.queue = ?"
_UNCLAIMED = "(m.token is null or m.leased_until <= ?)"
_READY = "coalesce(m.due, 0) <= ? and coalesce(m.leased_until, 0) <= ?"
_FREED = "coalesce(m.due, abs(m.leased_until))"  # see `standard_rows`
_SINCE = f"case when {_FREED} > m.created then {_FREED} else m.created end"
# The message in an outbox's row stays due while a relay has the row, retries it, or moves it to another queue.
_IS_OUTBOX = "substr(c.queue, 1, 7) = 'outbox.' and substr(c.queue, -5) <> '.dead'"
_WAS_TAKEN = f"m.attempts > 0 or instr(m.headers, '{header_column.FAILED.decode()}') > 0 or instr(c.queue, '.to-') > 0"
_DUE_AT = f"""instr(m.headers, '"{DUE}"')"""
_DUE_HEADER = f"case when {_DUE_AT} > 0 then substr(m.headers, {_DUE_AT} + {len(DUE) + 4}, 14) * {SECOND} end"
_OUTBOX_SINCE = f"""case when {_WAS_TAKEN} then case when {_DUE_HEADER} between 1 and ? then {_DUE_HEADER}
  else m.created end else {_SINCE} end"""
_CRASHES = f"m.recovered % {ALONE} + case when m.token is not null and m.leased_until <= ? then 1 else 0 end"
_STATUS = f"""
select c.id, c.queue, c.grp, c.seen, count(m.id), count(case when m.id is not null and {_READY} then 1 end),
  min(case when {_IS_OUTBOX} then {_OUTBOX_SINCE} when {_READY} then {_SINCE} end),
  count(case when not {_UNCLAIMED} then 1 end), max({_CRASHES})
from streamfw_consumer c left join streamfw_message m on m.consumer = c.id
group by c.id, c.queue, c.grp, c.seen order by c.queue, c.grp"""
_CRASHED = f"""
select {_CRASHES}, m.message_id from streamfw_message m where m.consumer = ? and m.recovered > 0
order by 1 desc, m.id limit 1"""


async def read_status(session: Session) -> list[QueueStatus]:
    """See `Administration.queues`."""
    now = await session.now()
    found = list[QueueStatus]()
    rows = await session.rows(_STATUS, [now] * _STATUS.count("?"))
    for consumer, name, group, seen, count, ready, since, in_work, most_crashes in rows:
        suspects = await session.rows(_CRASHED, [now, consumer]) if (most_crashes or 0) > 1 else ()
        crashes, crashed = suspects[0] if suspects else (0, "")
        found.append(QueueStatus(
            name=name, group=group, waiting=ready, delayed=count - ready - in_work, in_work=in_work,
            oldest=0.0 if since is None else max(0.0, float(now - since) / SECOND),
            unread=None if seen is None else max(0, now - seen) / SECOND, crashes=crashes, crashed=crashed,
        ))  # fmt: skip
    return found


async def read_waiting(session: Session, name: str, group: str, limit: int) -> list[Message]:
    """See `Administration.peek`. The messages that wait for their time come last."""
    sql = f"select {_CONTENT} {_OF_QUEUE} and c.grp = ? and {_UNCLAIMED} order by m.due, m.priority, m.id limit ?"
    return [_message(name, row) for row in await session.rows(sql, [name, group, await session.now(), limit])]


def _message(name: str, row: Record) -> Message:
    message_id, key, attempts, created, headers, body = row
    return Message(
        name=name, body=body, message_id=message_id, key=key, attempt=attempts, timestamp=created / SECOND,
        raw_headers=header_column.readable(headers),
    )  # fmt: skip


class SqlDeadLetters(DeadLetters):
    """The dead letters in one queue. Each counts once, even if several groups have copies."""

    def __init__(self, database: Database, queues: Queues, name: str) -> None:
        self._database = database
        self._queues = queues
        self._name = name

    async def _letters(self, message_ids: Sequence[str] | None) -> Sequence[Sequence[int]]:
        """Return the ids of the rows of each letter that no subscriber has, the oldest first."""
        ids = message_ids or ()
        if len(ids) > _MOST_IDS or not all(one.isascii() and one.isprintable() for one in ids):
            ids = ()  # a statement cannot carry them

        async def work(session: Session) -> Sequence[Record]:
            among = f"and m.message_id in ({slots(ids)})" if ids else ""
            sql = f"select m.id, m.copies, m.message_id {_OF_QUEUE} and {_UNCLAIMED} {among} order by m.id"
            return await session.rows(sql, [self._name, await session.now(), *ids])

        wanted = None if message_ids is None else set(message_ids)
        letters = dict[int, list[int]]()
        for row_id, copies, message_id in await self._database.read(work):
            if wanted is None or message_id in wanted:
                letters.setdefault(copies or row_id, []).append(row_id)
        return [*letters.values()]

    async def list(self, limit: int = 100) -> Sequence[Message]:
        """See `DeadLetters.list`."""
        return await self._read((await self._letters(None))[:limit])

    async def _pages(self) -> AsyncGenerator[Sequence[Message], None]:
        for letters in chunks(await self._letters(None), LETTERS_PER_PAGE):
            yield await self._read(letters)

    async def _with_ids(self, message_ids: Sequence[str]) -> Sequence[Message]:
        return await self._read(await self._letters(message_ids))

    async def _read(self, letters: Sequence[Sequence[int]]) -> Sequence[Message]:
        rows: list[Record] = []
        for some in chunks([ids[0] for ids in letters]):
            sql = f"select {_CONTENT} from streamfw_message m where id in ({slots(some)}) order by id"
            rows += await self._database.rows(sql, some)
        return [_message(self._name, row) for row in rows]

    async def _take(self, session: Session, letters: Sequence[Sequence[int]]) -> Sequence[tuple[Sequence[int], bytes]]:
        """Lock letters. Return the rows that are still there of each one, and its headers."""
        ids = [row_id for letter in letters for row_id in letter]
        found = dict[int, bytes]()
        for some in chunks(ids):
            sql = f"select id, headers from streamfw_message m where id in ({slots(some)}) and {_UNCLAIMED} "
            rows = await session.rows(sql + self._database.dialect.skip_locked, [*some, await session.now()])
            found |= {row[0]: row[1] for row in rows}
        left = ([row_id for row_id in letter if row_id in found] for letter in letters)
        return [(letter, found[letter[0]]) for letter in left if letter]

    async def _put_back(self, session: Session, row_id: int, headers: Headers, queue: str) -> str | None:
        """Return why a letter stays, or None."""
        if (row := copied_row(headers)) is not None:
            return await restore(session, self._queues.inserts, queue, row)
        group = (headers.raw(ORIGIN_GROUP) or b"").decode(errors="replace")
        if not group or (consumer := (await self._queues.groups(session, queue, create=False)).get(group)) is None:
            return f"group {group!r} of {queue!r} does not exist: start a subscriber of it, or discard them"
        await self._queues.copy(session, {group: consumer}, [(row_id, header_column.encode(original_headers(headers)))])
        return None

    async def _requeue(self, session: Session, letters: Sequence[Sequence[int]]) -> Counter[tuple[str, str | None]]:
        """Return the number of letters by their queue, and by the reason why they stay."""
        await self._database.dialect.take_turn(session, self._name)
        counts = Counter[tuple[str, str | None]]()
        for ids, raw in await self._take(session, letters):
            headers = header_column.readable(raw)
            if queue := (headers.raw(ORIGIN) or b"").decode(errors="replace"):
                if (why := await self._put_back(session, ids[0], headers, queue)) is None:
                    await delete_messages(session, self._database.dialect, ids)
                counts[queue, why] += 1
        return counts

    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.requeue`. Letters that were published here directly have no origin, and stay."""
        counts = Counter[tuple[str, str | None]]()
        for some in chunks(await self._letters(message_ids), 500):
            counts += await self._database.write(partial(self._requeue, letters=some))
            self._queues.on_stored({queue for queue, _ in counts})
        done = sum(count for (_, why), count in counts.items() if why is None)
        if stay := [f"{count} stay, because {why}" for (_, why), count in counts.items() if why is not None]:
            told = f"{done} of {counts.total()} letters of {self._name!r} were put back"
            raise NotPutBack(". ".join([told, *stay[:10]]), done)
        return done

    async def _purge(self, session: Session, letters: Sequence[Sequence[int]]) -> int:
        taken = await self._take(session, letters)
        await delete_messages(session, self._database.dialect, [row_id for ids, _ in taken for row_id in ids])
        return len(taken)

    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.purge`."""
        parts = chunks(await self._letters(message_ids))
        return sum([await self._database.write(partial(self._purge, letters=some)) for some in parts])
