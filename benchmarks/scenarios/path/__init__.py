"""The whole path: an order and its event in one transaction, the relay, and a handler that writes a row once."""

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import cache, partial
from importlib.metadata import version
from typing import NamedTuple

from benchmarks.common import queue, rabbit_queue, topic
from benchmarks.common.clients import ASYNCPG, ORM, without_our_hooks
from benchmarks.common.drains import HAND, OURS
from benchmarks.common.marks import WORKERS
from benchmarks.harness import Case, Headline, Run, Sample, Scenario
from benchmarks.harness.loops import blocking
from benchmarks.harness.tables import figure, filled, ratio, wrapped

from .by_hand import ByHand
from .measuring import PER_CPU, backlog, steady
from .ours import Joined, Ours
from .peer import Peer
from .shop import KAFKA, POSTGRES, RABBIT, Route, Shop

__all__ = ["scenario", "section"]

PEER, JOINED = "FastStream", "joined sessions"
SHOPS: dict[str, type[Shop]] = {HAND: ByHand, OURS: Ours, JOINED: Joined, PEER: Peer}
BACKLOG, USUAL, BUSY = 0, 10, 300  # orders per second


class Work(NamedTuple):
    """A row of the table."""

    client: str
    via: str
    rate: int

    def __str__(self) -> str:
        load = "backlog" if self.rate == BACKLOG else f"{self.rate}/s"
        return f"{self.client}, {self.via}, {load}"

    @property
    def others(self) -> list[str]:
        """The sides that streamfw is compared with. faststream-outbox needs SQLAlchemy."""
        return [HAND, PEER] if self.client == ORM else [HAND]

    @property
    def orders(self) -> int:
        """The size of a sample."""
        if self.rate == BACKLOG:
            return 700 if self.client == ORM else 2500
        return max(25, 2 * self.rate)


CHIEF = Work(ORM, POSTGRES, BACKLOG)
WORKS = [
    *(Work(ORM, via, rate) for via in (POSTGRES, KAFKA, RABBIT) for rate in (BACKLOG, USUAL)),
    Work(ASYNCPG, POSTGRES, BACKLOG),
    *(Work(ASYNCPG, via, BUSY) for via in (POSTGRES, KAFKA, RABBIT)),
]
HEADLINES = [Headline("The whole path: Postgres, SQLAlchemy", *(f"{CHIEF}: {who}" for who in (OURS, HAND, PEER)))]
ABOUT = (
    f"Each order is committed with its event, and relayed unless it stays in Postgres. One of {WORKERS} workers then "
    "commits a row with the inbox's mark. All roles share one process, and the CPU includes the servers. All sides of "
    "a row write through the same library: ORM sessions of SQLAlchemy on asyncpg, or bare asyncpg. The loop by hand "
    "has one relay and no leases, and notifies only in steady traffic. FastStream uses faststream-outbox, which needs "
    "SQLAlchemy, and that loop's inbox. "
    f"A backlog has {CHIEF.orders} orders with SQLAlchemy, and {Work(ASYNCPG, POSTGRES, BACKLOG).orders:,} with "
    "asyncpg. It is emptied once per round.\n\n"
    "streamfw does more than the loop by hand. It keeps more indexes, for the order by key and the expiry of marks. "
    "It also checks in each transaction that it still has the message, and that the handler has not committed.\n\n"
    "`python -m benchmarks.costs path Postgres` counts the statements, round trips and index entries. "
    "The ratios below compare orders per CPU second."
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

        def measure(work: Work, who: str, count: int) -> Sample:
            shop = SHOPS[who](started(work.via), work.client, is_steady=work.rate != BACKLOG)
            load = partial(steady, shop, work.rate) if shop.is_steady else partial(backlog, shop)
            with nullcontext() if isinstance(shop, Ours) else without_our_hooks():
                return blocking(load, loop, patience=60)(count)

        def case(work: Work, who: str) -> Case:
            run = partial(measure, work, who)
            return Case(name=f"{work}: {who}", run=run, count=work.orders, fixed=True, quick=work.orders // 10)

        logging.getLogger("aiokafka").setLevel(logging.ERROR)  # it warns of every rebalance
        with queue.server() as postgres, ExitStack() as servers:
            facts.update(asyncio.run(queue.settings_of(postgres.facts.dsn)), Kafka=topic.version())
            facts["faststream-outbox"] = version("faststream-outbox")
            facts[ORM] = version(ORM)
            yield [case(CHIEF, JOINED), *(case(work, who) for work in WORKS for who in (OURS, *work.others))]

    return Scenario(name="path", title="The whole path", about=ABOUT, cases=cases, minutes=6.0, facts=facts)


def section(run: Run) -> str:
    """Return the costs of each work."""

    def values(work: Work, who: str) -> list[float]:
        return run.case(f"{work}: {who}").extra(PER_CPU)

    def costs(work: Work) -> dict[str, str]:
        ours = values(work, OURS)
        times = {f"times {other}": ratio(ours, values(work, other)) for other in work.others}
        return {"work": str(work), PER_CPU: figure(ours), **times}

    joined = (
        "In the first row, a handler that opens its own session under `Sessions(join=True)` reaches "
        f"{ratio(values(CHIEF, JOINED), values(CHIEF, OURS))} times the figure of a session parameter."
    )
    return f"{filled(list(map(costs, WORKS)))}\n{wrapped(joined)}"
