"""The shared reader on a log table: its cost by the number of processes."""

import asyncio
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from uuid import uuid4

from benchmarks.common.queue import ask, server, settings_of
from benchmarks.harness import Case, Sample, Scenario
from benchmarks.harness.loops import run
from benchmarks.scenarios.shared.groups import KEYS, Group, drain, publisher, send

__all__ = ["scenario"]

RECORDS = 200_000
POSITION = "select pg_current_wal_insert_lsn()"


async def _fill(dsn: str, count: int) -> tuple[str, float]:
    """Return the name of a new log, and the bytes of WAL that each append wrote."""
    name, chance = uuid4().hex, random.Random(1)
    async with publisher(dsn, name) as connection:
        before = await ask(dsn, POSITION)
        for done in range(0, count, 10_000):
            await send(connection, name, chance.choices(range(KEYS), k=min(10_000, count - done)))
        written = await ask(dsn, POSITION) - before
    await ask(dsn, "vacuum analyze streamfw.log_record")
    return name, written / count


def scenario(loop: str) -> Scenario:
    """The scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        with server() as running:
            dsn, pid = running.facts.dsn, running.server.pid() or 0
            facts.update(asyncio.run(settings_of(dsn)))
            filled = cache(lambda count: asyncio.run(_fill(dsn, count)))

            def emptied(processes: int, count: int) -> Sample:
                name, appended = filled(count)
                sample = run(drain(Group(processes, name, dsn, loop), pid, count), loop)
                sample.extra["WAL bytes to append"] = appended
                return sample

            yield [Case(name=f"processes={n}", run=partial(emptied, n), count=RECORDS, passes=True) for n in (1, 4)]

    about = f"A new group empties a log table with {RECORDS:,} messages of 200 bytes and {KEYS:,} ordered keys."
    return Scenario(name="shared", title="The shared reader", about=about, cases=cases, minutes=0.8, facts=facts)
