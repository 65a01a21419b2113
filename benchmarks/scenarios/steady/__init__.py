"""Steady traffic to replicas that mostly wait: its CPU, the wait of a message, and how soon a replica takes over."""

import asyncio
import logging
import os
import signal
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import cache, partial
from itertools import count as numbers
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import asyncpg
import uvloop

from benchmarks.common import queue
from benchmarks.harness import Case, Goal, Run, Sample, Scenario
from benchmarks.harness.tables import figure, markdown, ratio, wrapped
from benchmarks.peers.postgres_queues import pgqueuer_table
from streamfw_mysql import MySqlBroker, migrate
from tests.services import mysql, redis
from tests.services.postgres import run_directory

from .roles import BARE, BY_HAND, BY_KEY, OURS, PGQUEUER, PLAIN, RELAY, SHARED, TABLE, UNCOUNTED, Setup
from .stage import MEDIAN, P99, WAIT, Stage, staged

__all__ = ["scenario", "section"]

CPU = "CPU ms"
STATEMENTS = "statements"
RATES = {50: 150, 1000: 2000}  # and the messages of a case
_FEW = 100  # messages of a case of the other readers
MAIN = (OURS, BY_KEY, BY_HAND, PGQUEUER)
SERVERS = ("SQLite", "MySQL", "Redis")
OTHERS = (RELAY, SHARED, *SERVERS)
FAULTS = {"busy": None, "killed": signal.SIGKILL, "suspended": signal.SIGSTOP}
TAKING_OVER = (OURS, SHARED)
ABOUT = (
    "A web process commits messages at random times, to 10 queues with 8 workers each. *CPU* is the time that the "
    "replicas and the server use per message, minus what the server needs for the same transactions without a "
    "message. The rows from SQLite on publish without a transaction, so there the server's time for the publish "
    "itself is subtracted. The *wait* runs from just before the transaction until the handler starts.\n\nThe loop by "
    "hand uses `LISTEN`, one claim for all queues, and one delete."
)


def _name(reader: str, rate: int, replicas: int) -> str:
    return f"{rate}/s to {replicas}: {reader}"


class _Bench(ExitStack):
    """Starts servers when they are needed. Keeps the processes of a case for the next one, if that has the same."""

    def __init__(self, loop: str, facts: dict[str, str]) -> None:
        super().__init__()
        self._loop, self._facts, self._prefixes = loop, facts, numbers()
        self._runner = self.enter_context(
            asyncio.Runner(loop_factory=uvloop.new_event_loop if loop == "uvloop" else None)
        )
        self._holding: asyncio.Task[None] | None = None
        self._ended = asyncio.Event()
        self._stages: dict[tuple[str, int], Stage] = {}
        self._bare: dict[tuple[str, int], float] = {}
        self._server = cache(self._start)

    def _start(self, name: str) -> tuple[str, int]:
        """Return the URL and the process of a server."""
        home = run_directory(f"bench-{os.getpid()}")
        if name == "SQLite":
            return f"sqlite:///{Path(self.enter_context(TemporaryDirectory())) / 'steady.db'}", 0
        if name == "MySQL":
            server = self.enter_context(mysql.own(home, "--innodb-flush-log-at-trx-commit=1"))
            self._runner.run(migrate(MySqlBroker(url := f"{server.facts.create().url}?ssl_mode=disabled")))
            return url, server.process.pid
        if name == "Redis":
            streams = self.enter_context(redis.own(home, appendonly="no"))
            assert streams.process is not None
            return f"{streams.url}?accept_data_loss=true", streams.process.pid
        postgres = self.enter_context(queue.server(shared_preload_libraries="pg_stat_statements"))
        self._facts.update(self._runner.run(_prepared(postgres.facts.dsn)))
        return postgres.facts.dsn, postgres.server.pid() or 0

    def clear(self) -> None:
        """Stop the processes."""
        self._stages.clear()
        holding, self._holding = self._holding, None
        if holding is not None:
            self._ended.set()
            self._runner.get_loop().run_until_complete(holding)

    async def _hold(self, context: AbstractAsyncContextManager[Stage]) -> Stage:
        """Enter the context in a task of its own, because an app must end in the task that has started it."""
        entered, self._ended = asyncio.Future[Stage](), asyncio.Event()

        async def hold() -> None:
            async with context as stage:
                entered.set_result(stage)
                await self._ended.wait()

        self._holding = asyncio.create_task(hold())
        either: list[asyncio.Future[Any]] = [entered, self._holding]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        return entered.result()  # after a failure, `clear` raises its cause

    def on(self, reader: str, replicas: int, work: Callable[[Stage], Awaitable[Sample]]) -> Sample:
        """Measure on the processes of a reader."""

        async def measured() -> Sample:
            if key not in self._stages:
                setup = Setup(PLAIN if reader in SERVERS else reader, url, f"q{next(self._prefixes)}")
                if replicas == 2:  # for a takeover, in which one message makes a replica busy
                    setup = replace(setup, workers=1)
                if reader in (BARE, BY_HAND):
                    await _execute(url, "truncate by_hand")
                self._stages[key] = await self._hold(staged(setup, replicas, pid, self._loop))
            return await work(self._stages[key])

        if (key := (reader, replicas)) not in self._stages:
            self.clear()
        url, pid = self._server(reader if reader in SERVERS else "Postgres")
        try:
            return self._runner.run(measured())
        except BaseException:
            self.clear()
            raise

    def bare(self, server: str, rate: int, count: int) -> Sample:
        """Measure the traffic without a reader."""
        sample = self.on(server, 0, lambda stage: stage.traffic(rate, count))
        self._bare[server, rate] = sample.server / count
        return Sample(count, sample.wall, 0.0, sample.server)

    def traffic(self, reader: str, rate: int, replicas: int, count: int) -> Sample:
        """Measure a reader. The bare CPU is that of the last measurement."""
        if (bare := (reader if reader in SERVERS else BARE, rate)) not in self._bare:
            self.bare(*bare, count)
        sample = self.on(reader, replicas, partial(_counted, rate, count))
        sample.extra[CPU] = ((sample.client + sample.server) / count - self._bare[bare]) * 1000
        return sample

    def takeover(self, reader: str, fault: signal.Signals | None, _count: int) -> Sample:
        """Measure how soon the second of two replicas takes over. No other case uses these processes afterwards."""
        try:
            return self.on(reader, 2, lambda stage: stage.takeover(fault))
        finally:
            self.clear()


async def _counted(rate: int, count: int, stage: Stage) -> Sample:
    """Measure traffic, and on Postgres count the statements of the readers."""
    if stage.setup.reader == PLAIN:
        return await stage.traffic(rate, count)
    session = await asyncpg.connect(stage.setup.url, server_settings=UNCOUNTED)
    try:
        await session.execute("select pg_stat_statements_reset()")
        sample = await stage.traffic(rate, count)
        sample.extra[STATEMENTS] = await session.fetchval("select sum(calls)::int from pg_stat_statements") / count
    finally:
        await session.close()
    return sample


async def _execute(dsn: str, sql: str) -> None:
    session = await asyncpg.connect(dsn)
    await session.execute(sql)
    await session.close()


async def _prepared(dsn: str) -> dict[str, str]:
    async with pgqueuer_table(dsn) as (sql, _):
        await sql.execute(f"{TABLE}; create extension pg_stat_statements")
        await sql.execute("alter system set autovacuum = on")  # as in a service, because nothing empties these tables
        await sql.execute("select pg_reload_conf()")
    return await queue.settings_of(dsn)


def _goals(reader: str, rate: int, replicas: int) -> Iterator[Goal]:
    if (reader, rate, replicas) == (OURS, 50, 8):
        yield Goal(measure=CPU, reference=_name(OURS, rate, 1), at_most=1.3)
    if (reader, rate, replicas) == (OURS, 1000, 1):
        yield Goal(measure=CPU, reference=_name(BY_HAND, rate, 1), at_most=2.0)
    if (reader, rate, replicas) == (BY_KEY, 1000, 8):
        yield Goal(measure=P99, reference=_name(BY_KEY, rate, 1), at_most=2.0)


def _rates(reader: str, replicas: int) -> Sequence[int]:
    if reader in (OURS, BY_KEY):
        return list(RATES)
    if reader == BY_HAND:
        return list(RATES) if replicas == 1 else []
    return [50]


def _cases(bench: _Bench) -> Iterator[Case]:
    def case(name: str, run: Callable[[int], Sample], rate: int, *goals: Goal) -> Case:
        count = _FEW if name.endswith(OTHERS) else RATES[rate]
        return Case(name=name, run=run, count=count, fixed=True, quick=count // 10, goals=goals)

    for rate in RATES:
        yield case(_name(BARE, rate, 0), partial(bench.bare, BARE, rate), rate)
    for reader in (*MAIN, *OTHERS):
        if reader in SERVERS[1:]:
            yield case(_name(reader, 50, 0), partial(bench.bare, reader, 50), 50)
        for replicas in (1, 8):
            for rate in _rates(reader, replicas):
                run = partial(bench.traffic, reader, rate, replicas)
                yield case(_name(reader, rate, replicas), run, rate, *_goals(reader, rate, replicas))
    for reader, (state, fault) in product(TAKING_OVER, FAULTS.items()):
        yield case(f"the first is {state}: {reader}", partial(bench.takeover, reader, fault), 50)


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        logging.getLogger("streamfw").setLevel(logging.ERROR)  # a Redis without persistence is meant
        with _Bench(loop, facts) as bench:
            try:
                yield list(_cases(bench))
            finally:
                bench.clear()

    return Scenario(name="steady", title="Steady traffic", about=ABOUT, cases=cases, facts=facts, minutes=7)


def section(run: Run) -> str:
    """Return the tables of the page."""

    def of(reader: str, rate: int, replicas: int, key: str) -> list[float]:
        return run.case(_name(reader, rate, replicas)).extra(key) if rate in _rates(reader, replicas) else []

    def row(reader: str, rate: int) -> list[str]:
        one, eight = (of(reader, rate, replicas, CPU) for replicas in (1, 8))
        cells = [f"{rate:,}", reader, figure(one), ratio(eight, one) if eight else ""]
        cells += [figure(of(reader, rate, 1, MEDIAN))]
        return cells + [figure(of(reader, rate, replicas, P99)) for replicas in (1, 8)]

    rows = [row(reader, rate) for rate in RATES for reader in (*MAIN, *OTHERS) if rate in _rates(reader, 1)]
    head = ["messages/s", "reader", "CPU ms, 1 replica", "times that with 8"]
    head += ["median wait with 1, ms", "p99 with 1", "with 8"]
    waits = [
        [reader, *(figure(run.case(f"the first is {state}: {reader}").extra(WAIT)) for state in FAULTS)]
        for reader in TAKING_OVER
    ]
    more = "When the first replica cannot take a message, a second one begins after:"
    after = markdown(["ms, if the first is", *FAULTS], waits)
    return "\n".join([markdown(head, rows), wrapped(more), after])
