"""Exactly once through the other interfaces: `def` handlers, Django, and Kafka and RabbitMQ with a store."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cache, partial
from typing import NamedTuple

import msgspec

from benchmarks.common.drains import OURS
from benchmarks.harness import Case, Goal, Run, Sample, Scenario
from benchmarks.harness.tables import CPU, figure, filled, ratio
from benchmarks.sides.work import TRANSACTIONS, Plan

from .fastest.grid import Side
from .fastest.measuring import drain
from .fastest.processes import install
from .fastest.servers import SERVERS, Server

__all__ = ["scenario", "section"]

BACKLOG = 1500
ABOUT = (
    f"This is the real handler of *exactly once* above, with {TRANSACTIONS} workers. The `def` handlers run in "
    "threads, on psycopg. On Kafka and RabbitMQ, the handler takes an `AsyncSession` on Postgres, and the loop by hand "
    "inserts a mark into a table of its own. The CPU includes both servers. A ratio is the other side's CPU time "
    "divided by streamfw's."
)


class Pair(NamedTuple):
    """Our side of a work, and the side that it is compared with."""

    work: str
    server: str
    ours: Side
    other: Side

    def case(self, side: Side) -> str:
        """Return the name of a case."""
        return f"{self.work}: {side.name}"


_OURS = Side(OURS, "ours_once", real=BACKLOG, written="sale")
_WITH_MARKS = replace(_OURS, name="by hand", module="with_marks")
_PGMQ = replace(_OURS, name="pgmq", module="with_pgmq_once_def", filler="with_pgmq", unsettled="pgmq.q_orders", goal=1)
_IN_DJANGO = replace(_OURS, name="by hand", module="with_django_once", filler="with_asyncpg", unsettled="job")
PAIRS = (
    Pair("Postgres, def", "Postgres", replace(_OURS, module="ours_once_def"), _PGMQ),
    Pair("Postgres, Django", "Postgres", replace(_OURS, module="ours_once_django"), _IN_DJANGO),
    Pair("Kafka", "Kafka", _OURS, _WITH_MARKS),
    Pair("RabbitMQ", "RabbitMQ", _OURS, _WITH_MARKS),
)


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop. A server starts when the first case needs it."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        @cache
        def started(name: str) -> Server:
            server = SERVERS[name](servers)
            facts[name] = server.version
            return server

        def case(pair: Pair, side: Side) -> Case:
            goals = [Goal(measure="cpu", reference=pair.case(pair.ours), at_least=side.goal)] if side.goal else []
            run = partial(measure, started, pair.server, side, loop)
            return Case(name=pair.case(side), run=run, count=side.real, fixed=True, goals=goals)

        facts["Django"] = install()["django"]
        with ExitStack() as servers:
            yield [case(pair, side) for pair in PAIRS for side in (pair.ours, pair.other)]

    title = "Exactly once through other interfaces"
    return Scenario(name="once", title=title, about=ABOUT, cases=cases, minutes=2.5, facts=facts)


def measure(started: Callable[[str], Server], broker: str, side: Side, loop: str, count: int) -> Sample:
    """Return one sample. Beside another broker, Postgres has only the marks and the handler's rows."""
    plan = Plan(count=count, is_real=True, loop=loop)
    postgres = started("Postgres")
    if broker == "Postgres":
        return drain(postgres, side, plan)
    with postgres.backlog(replace(side, filler="with_marks"), plan) as store:
        return drain(started(broker), side, msgspec.structs.replace(plan, store=store.plan.url), [postgres.pid])


def section(run: Run) -> str:
    """Return a row for each work."""
    rows = []
    for pair in PAIRS:
        ours = run.case(pair.case(pair.ours))
        other = run.case(pair.case(pair.other))
        rows.append(
            {
                "work": pair.work,
                "messages/s": figure(ours.speeds),
                CPU: figure(ours.cpu_us),
                "other side": pair.other.name,
                "CPU ratio": ratio(other.cpu_us, ours.cpu_us),
            }
        )
    return filled(rows)
