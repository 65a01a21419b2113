"""The marks of the inbox, in their table. A row with the empty consumer names the newest owner of a name."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import msgspec

from streamfw.contracts.store.marks import MarkId, Marks, owner_name
from streamfw.contracts.store.transactions import UnitOfWork
from streamfw.errors import BrokerRefused

from .database import SECOND, Database, Session, chunks, slots
from .schema import as_key
from .units import SqlUnit

_ONE = "consumer = ? and message_id = ?"


class _Mark(msgspec.Struct):
    tags: set[str]
    expires: int | None
    owner: str | None
    owned_until: int | None

    def covers(self, one: MarkId) -> bool:
        return one.is_covered([int(tag) for tag in self.tags])


def _key(identity: str) -> bytes:
    return as_key(MarkId.of(identity).message_id)


class SqlMarks(Marks):
    """See `Marks`."""

    tagged = True

    def __init__(self, database: Database) -> None:
        self._database = database
        self._dialect = database.dialect

    async def _read(self, session: Session, consumer: str, ids: Sequence[str], lock: str = "") -> dict[bytes, _Mark]:
        found: dict[bytes, _Mark] = {}
        table = self._dialect.indexed("streamfw_mark")
        for some in chunks(list(map(_key, ids))):
            sql = f"select message_id, tags, expires, owner, owned_until from {table} where consumer = ? "
            rows = await session.rows(f"{sql}and message_id in ({slots(some)}) {lock}", [as_key(consumer), *some])
            found |= {key: _Mark(set(tags.split()), *rest) for key, tags, *rest in rows}
        return found

    async def _locked(self, session: Session, consumer: str, ids: Sequence[str], now: int) -> dict[bytes, _Mark]:
        """Lock and return marks. Missing ones are made, without tags. Sorted, so that two callers cannot deadlock."""
        sql = "insert into streamfw_mark (consumer, message_id, tags, made) values (?, ?, ?, ?) "
        rows = [(as_key(consumer), key, "", now) for key in sorted(set(map(_key, ids)))]
        await session.many(sql + self._dialect.on_conflict(["consumer", "message_id"]), rows)
        return await self._read(session, consumer, ids, self._dialect.lock)

    async def _add(self, session: Session, consumer: str, ids: Sequence[str]) -> list[str]:
        now = await session.now()
        marks = await self._locked(session, consumer, ids, now)
        new = [one for one in dict.fromkeys(ids) if not marks[_key(one)].covers(MarkId.of(one))]
        rows = []
        for one in map(MarkId.of, new):
            mark = marks[_key(one)]
            mark.tags.update(map(str, one.added_tags()))
            if one.keep is not None:
                mark.expires = max(mark.expires or 0, now + int(min(one.keep, 1e11) * SECOND))
            rows.append((" ".join(mark.tags), now, mark.expires, as_key(consumer), _key(one)))
        await session.many(f"update streamfw_mark set tags = ?, made = ?, expires = ? where {_ONE}", rows)
        return new

    async def add(self, consumer: str, ids: Sequence[str], unit: UnitOfWork | None = None) -> Collection[str]:
        """See `Marks.add`."""
        run = unit.open.run if isinstance(unit, SqlUnit) else self._database.join
        return await run(lambda session: self._add(session, consumer, ids))

    async def known(self, consumer: str, ids: Sequence[str]) -> Collection[str]:
        """See `Marks.known`."""
        marks = await self._database.read(lambda session: self._read(session, consumer, ids))
        return {one for one in ids if (mark := marks.get(_key(one))) and mark.covers(MarkId.of(one))}

    async def _committed(self, consumer: str, ids: Sequence[str], unit: UnitOfWork) -> Collection[str]:
        async def work(session: Session) -> set[str]:
            marks = await self._locked(session, consumer, ids, await session.now())
            rows = [(as_key(consumer), key) for key in marks]
            await session.many(f"delete from streamfw_mark where {_ONE} and tags = '' and owner is null", rows)
            return {one for one in ids if marks[_key(one)].covers(MarkId.of(one))}

        run = unit.open.run if isinstance(unit, SqlUnit) else self._database.join
        return await run(work)

    async def own(self, owner: str) -> None:
        """See `Marks.own`."""
        sql = "insert into streamfw_mark (consumer, message_id, tags, made, owner) values (?, ?, '', 0, ?) "
        sql += self._dialect.on_conflict(["consumer", "message_id"], ["owner"])
        await self._database.write(lambda session: session.run(sql, [b"", as_key(owner_name(owner)), owner]))

    async def claim(self, consumer: str, ids: Sequence[str], owner: str, lease: float) -> Mapping[str, float]:
        """See `Marks.claim`."""
        name = owner_name(owner)
        self._database.serve(lease)

        async def work(session: Session) -> dict[str, float]:
            if name and any(mark.owner != owner for mark in (await self._read(session, "", [name])).values()):
                raise BrokerRefused(f"a newer process uses the inbox owner {name!r}")
            now = await session.now()
            taken = {}
            marks = await self._locked(session, consumer, ids, now)
            for one in ids:
                mark = marks[_key(one)]
                left = (mark.owned_until or 0) - now
                if mark.covers(MarkId.of(one)):
                    taken[one] = 0.0
                elif mark.owner != owner and left > 0 and (not name or owner_name(mark.owner or "") != name):
                    taken[one] = left / SECOND
            until = now + int(lease * SECOND)
            rows = [(owner, until, as_key(consumer), _key(one)) for one in ids if one not in taken]
            await session.many(f"update streamfw_mark set owner = ?, owned_until = ? where {_ONE}", rows)
            return taken

        return await self._database.join(work)

    async def renew(self, owner: str, lease: float, claims: Collection[tuple[str, str]]) -> None:
        """See `Marks.renew`."""
        keys = sorted((as_key(consumer), _key(one), owner) for consumer, one in claims)

        async def work(session: Session) -> None:
            until = await session.now() + int(lease * SECOND)
            sql = f"update streamfw_mark set owned_until = ? where {_ONE} and owner = ?"
            await session.many(sql, [(until, *key) for key in keys])

        async def nothing(session: Session) -> None: ...

        await self._database.renew(work, nothing)

    async def _release(self, session: Session, consumer: str, ids: Sequence[str], owner: str) -> None:
        rows = sorted((as_key(consumer), _key(one), owner) for one in ids)
        await session.many(f"delete from streamfw_mark where {_ONE} and owner = ? and tags = ''", rows)
        await session.many(
            f"update streamfw_mark set owner = null, owned_until = null where {_ONE} and owner = ?", rows
        )

    async def finish(self, consumer: str, ids: Sequence[str], owner: str) -> None:
        """See `Marks.finish`."""

        async def work(session: Session) -> None:
            await self._add(session, consumer, ids)
            await self._release(session, consumer, ids, owner)

        await self._database.join(work)

    async def release(self, consumer: str, ids: Sequence[str], owner: str) -> None:
        """See `Marks.release`."""
        await self._database.join(lambda session: self._release(session, consumer, ids, owner))

    async def _remove(self, where: str, values: Sequence[object], age: float, limit: int) -> int:
        """Remove marks that are not claimed. The first ``?`` of `where` is the time `age` seconds ago."""

        async def work(session: Session) -> int:
            now = await session.now()
            sql = f"select consumer, message_id from streamfw_mark where {where} and consumer <> ? "
            sql += f"and coalesce(owned_until, 0) < ? limit ? {self._dialect.skip_locked}"
            old = await session.rows(sql, [now - int(min(age, 1e11) * SECOND), *values, b"", now, limit])
            await session.many(f"delete from streamfw_mark where {_ONE}", old)
            return len(old)

        return await self._database.write(work)

    async def prune(self, age: float, limit: int) -> int:
        """See `Marks.prune`."""
        return await self._remove("made < ?", [], age, limit)

    async def expire(self, consumers: Collection[str], age: float, limit: int) -> int:
        """See `Marks.expire`."""
        removed = await self._remove("expires < ?", [], 0, limit)
        keys = list(map(as_key, consumers))
        if keys:
            where = f"expires is null and made < ? and consumer in ({slots(keys)})"
            removed += await self._remove(where, keys, age, limit)
        return removed
