"""The servers. Each prepares a backlog for a side, and says when all of it is settled."""

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from itertools import count
from typing import NamedTuple

import psycopg
from msgspec.structs import replace

from benchmarks.common import queue, rabbit_queue, topic
from benchmarks.common.drains import OURS
from benchmarks.sides import sales
from benchmarks.sides.work import Plan
from streamfw_postgres import PostgresBroker, migrate
from tests.services import redis
from tests.services._homes import run_directory

from .grid import Side
from .processes import Incomplete, fill


class Backlog(NamedTuple):
    """Messages that wait. The plan has their address. `watcher` is the server's process that answers `is_settled`."""

    plan: Plan
    is_settled: Callable[[], bool]
    watcher: int | None = None


class Server(ABC):
    """A running server."""

    pid: int
    version: str
    settles_by_timer = False

    @abstractmethod
    def backlog(self, side: Side, plan: Plan) -> AbstractContextManager[Backlog]: ...


class Kafka(Server):
    """A topic is filled once, and each sample reads it with a new group."""

    settles_by_timer = True

    def __init__(self, stack: ExitStack) -> None:
        running = stack.enter_context(topic.server())
        self.pid = running.pids()[1]
        self.version = topic.version()
        self._facts = running.facts
        self._filled: set[str] = set()
        self._groups = count()

    @contextmanager
    def backlog(self, side: Side, plan: Plan) -> Iterator[Backlog]:
        bootstrap = self._facts.bootstrap
        name = f"orders-{plan.count}-{plan.is_real}"
        plan = replace(plan, url=f"kafka://{bootstrap}", name=name)
        if name not in self._filled:
            for created in (name, f"{name}.dead"):
                asyncio.run(self._facts.create_topic(created, topic.PARTITIONS))
            fill(side.filler, plan)
            self._filled.add(name)
        plan = replace(plan, group=f"bench-{next(self._groups)}")
        yield Backlog(plan, lambda: asyncio.run(topic.committed(bootstrap, plan.group, name)) == plan.count)


class Postgres(Server):
    """Each sample has new tables."""

    def __init__(self, stack: ExitStack) -> None:
        running = stack.enter_context(queue.server())
        self.pid = running.server.pid() or 0
        self.version = asyncio.run(queue.settings_of(running.facts.dsn))["Postgres"]
        self._facts = running.facts

    @contextmanager
    def backlog(self, side: Side, plan: Plan) -> Iterator[Backlog]:
        plan = replace(plan, url=self._facts.dsn)
        with psycopg.connect(plan.url, autocommit=True) as sql:
            sql.execute("drop schema if exists streamfw, pgmq, dbos, public cascade; create schema public")
            if side.name == OURS:
                asyncio.run(migrate(PostgresBroker(plan.url)))
            fill(side.filler, plan)
            sql.execute("vacuum analyze")
            sql.execute(sales.TABLE)
            asyncio.run(self._facts.administer("checkpoint"))
            unsettled = f"select 1 from {side.unsettled} limit 1"
            yield Backlog(plan, lambda: not sql.execute(unsettled).fetchall(), sql.info.backend_pid)
        if side.written:
            rows = asyncio.run(queue.ask(plan.url, f"select count(*) from {side.written}"))
            if rows != plan.count:
                raise Incomplete(f"{rows} of {plan.count} rows are in {side.written}")


class Rabbit(Server):
    """All sides read the quorum queue that streamfw declares."""

    def __init__(self, stack: ExitStack) -> None:
        self._node, self.pid, self.version = stack.enter_context(rabbit_queue.server())

    @contextmanager
    def backlog(self, side: Side, plan: Plan) -> Iterator[Backlog]:
        plan = replace(plan, url=self._node.url, name=rabbit_queue.NAME, group="default")
        asyncio.run(rabbit_queue.emptied(self._node, plan.name))
        fill(side.filler, plan)
        asyncio.run(rabbit_queue.at_rest(self.pid))
        yield Backlog(plan, self._wait_for_acknowledgements)

    def _wait_for_acknowledgements(self) -> bool:
        asyncio.run(rabbit_queue.acknowledged(self._node))
        return True


class Redis(Server):
    """A server without persistence."""

    def __init__(self, stack: ExitStack) -> None:
        running = stack.enter_context(redis.own(run_directory(f"bench-{os.getpid()}"), appendonly="no"))
        assert running.process is not None
        self._client = stack.enter_context(running.client())
        self._url = running.url
        self.pid = running.process.pid
        self.version = self._client.info()["redis_version"]

    @contextmanager
    def backlog(self, side: Side, plan: Plan) -> Iterator[Backlog]:
        plan = replace(plan, url=self._url)
        self._client.flushall()
        fill(side.filler, plan)
        if streams := list(self._client.scan_iter(count=1000, _type="stream")):
            yield Backlog(plan, partial(self._has_no_pending, max(streams, key=self._client.xlen)))
        else:  # Celery moves each message from a list to the hash "unacked"
            yield Backlog(plan, lambda: not self._client.exists(plan.name, "unacked"))

    def _has_no_pending(self, stream: bytes) -> bool:
        (group,) = self._client.xinfo_groups(stream)
        return not group["pending"]


SERVERS: dict[str, Callable[[ExitStack], Server]] = {
    "Kafka": Kafka,
    "Postgres": Postgres,
    "RabbitMQ": Rabbit,
    "Redis": Redis,
}
