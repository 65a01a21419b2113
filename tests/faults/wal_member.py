"""One of several processes that note each change of a table, and keep a copy of another one: ``python -m
tests.faults.wal_member URL LOG MODE PLACE``.

In the mode ``leader``, one of them reads at a time, and in ``shards``, each reads some of the rows. In ``fanout``, each
reads all of them from a slot of its own, and the inbox decides who handles a change.
"""

import sys
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, cast

import msgspec

from streamfw import App, UnitConnection, subscriber
from streamfw.inbox import Inbox
from streamfw_postgres import Change, PostgresBroker, Wal

Mode = Literal["leader", "shards", "fanout"]
MODES: dict[Mode, int] = {"leader": 1, "shards": 4, "fanout": 3}
"""With the number of their slots."""


class Counter(msgspec.Struct):
    id: int
    version: int


async def note(counter: Counter, db: Annotated[Any, UnitConnection]) -> None:
    """Note a version."""
    await db.execute("insert into public.noted (id, version) values ($1, $2)", counter.id, counter.version)


async def copy(change: Change[Counter], db: Annotated[Any, UnitConnection]) -> None:
    """Apply a change to the copy."""
    if change.after is None:
        await db.execute("delete from public.parcel_copy where id = $1", change.key["id"])
    else:
        await db.execute(
            "insert into public.parcel_copy values ($1, $2) on conflict (id) do update set version = excluded.version",
            change.after.id,
            change.after.version,
        )


async def begin() -> AsyncIterator[None]:
    """Say that the app runs."""
    Path(sys.argv[2]).write_text("begun\n")
    yield


def app_of(url: str, mode: Mode, place: str) -> App:
    """Return a member's app."""
    slot, shards = "streamfw_counters", MODES["shards"] if mode == "shards" else 1
    mark: Any = partial(subscriber, ordered_by="key", workers=4, transactional="default")
    if mode == "fanout":
        handlers = [mark(Wal("counter", slot=f"{slot}_{place}", publication=slot))(note)]
    else:
        handlers = [
            mark(Wal("counter", slot=slot, shards=shards))(note),
            mark(Wal("parcel", slot=slot, shards=shards, snapshot=True))(copy),
        ]
    broker = PostgresBroker(url, auto_migrate=True)
    return App(*handlers, name="followers", broker=broker, middleware=[Inbox()], lifespan=begin)


if __name__ == "__main__":
    app_of(sys.argv[1], cast(Mode, sys.argv[3]), sys.argv[4]).run()
