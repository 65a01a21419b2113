"""The whole path: an order and its event in one transaction, the relay, and a handler that writes a row once."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cache, partial
from importlib.metadata import version

from benchmarks.common import queue, rabbit_queue, topic
from benchmarks.common.drains import HAND, OURS
from benchmarks.common.marks import WORKERS
from benchmarks.harness import Case, Goal, Run, Sample, Scenario
from benchmarks.harness.loops import blocking
from benchmarks.harness.tables import figure, filled, ratio

from .by_hand import ByHand
from .measuring import MEDIAN, P99, PER_CPU, RATE, backlog, steady
from .ours import Ours
from .peer import Peer
from .shop import KAFKA, POSTGRES, RABBIT, Route, Shop

__all__ = ["scenario", "section"]

PEER = "FastStream"
SHOPS: dict[str, type[Shop]] = {HAND: ByHand, OURS: Ours, PEER: Peer}
GOALS = {HAND: 1.0, PEER: 2.5}
BACKLOG, STEADY = "backlog", f"{RATE}/s"
ORDERS = {BACKLOG: 2500, STEADY: 2 * RATE}
WORKS = {f"{via}, {load}": (via, load) for via in (POSTGRES, KAFKA, RABBIT) for load in ORDERS}
ABOUT = (
    f"Each order is committed with its event, and relayed unless it stays in Postgres. One of {WORKERS} workers then "
    "commits a row with the inbox's mark. All roles share one process, and the CPU includes the servers. The loop by "
    "hand has one relay and no leases, and notifies only in steady traffic. FastStream uses faststream-outbox and "
    "that loop's inbox.\n\n"
    "The loop by hand is faster because streamfw keeps more indexes, for the order by key and the expiry of marks. "
    "streamfw also checks in each transaction that it still has the message, and that the handler has not committed. "
    "Its Python code makes more calls too. "
    "`python -m benchmarks.costs path Postgres` counts the statements, round trips and index entries."
)


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        @cache
        def started(via: str) -> Route:
            alone = Route(via, postgres.facts.dsn, postgres.server.pid() or 0)
            if via == KAFKA:
                kafka = servers.enter_context(topic.server())
                return replace(alone, address=kafka.facts.bootstrap, broker_pid=kafka.pids()[1])
            if via == RABBIT:
                node, pid, facts[RABBIT] = servers.enter_context(rabbit_queue.server())
                return replace(alone, address=node.url, broker_pid=pid)
            return alone

        def measure(who: str, via: str, load: str, count: int) -> Sample:
            shop = SHOPS[who](started(via), is_steady=load == STEADY)
            return blocking(partial(steady if load == STEADY else backlog, shop), loop, patience=60)(count)

        def case(work: str, who: str) -> Case:
            via, load = WORKS[work]
            others = GOALS if who == OURS else {}
            goals = [Goal(measure=PER_CPU, reference=f"{work}: {other}", at_least=GOALS[other]) for other in others]
            run = partial(measure, who, via, load)
            return Case(name=f"{work}: {who}", run=run, count=ORDERS[load], fixed=True, quick=200, goals=goals)

        logging.getLogger("aiokafka").setLevel(logging.ERROR)  # it warns of every rebalance
        with queue.server() as postgres, ExitStack() as servers:
            facts.update(asyncio.run(queue.settings_of(postgres.facts.dsn)), Kafka=topic.version())
            facts["faststream-outbox"] = version("faststream-outbox")
            yield [case(work, who) for work in WORKS for who in SHOPS]

    return Scenario(name="path", title="The whole path", about=ABOUT, cases=cases, minutes=4.5, facts=facts)


def section(run: Run) -> str:
    """Return a row for each broker and load."""

    def row(work: str) -> dict[str, str]:
        ours = run.case(f"{work}: {OURS}")
        cells = {"work": work, PER_CPU: figure(ours.extra(PER_CPU))}
        for other in GOALS:
            cells[f"times {other}"] = ratio(ours.extra(PER_CPU), run.case(f"{work}: {other}").extra(PER_CPU))
        return cells | {wait: figure(ours.extra(wait)) for wait in (MEDIAN, P99)}

    return filled([row(work) for work in WORKS])
