"""Real sources, pollers and batchers of several processes, on a model of the server and in virtual time."""

import asyncio
import math
from dataclasses import dataclass
from unittest.mock import AsyncMock, Mock

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.election import Candidate
from streamfw.contracts.supervisor import Supervisor
from streamfw_postgres.consume.batching import Batchers
from streamfw_postgres.consume.polling import STANDS_BY, Poller
from streamfw_postgres.consume.reader import lease_source
from streamfw_postgres.consume.statements import Statements
from streamfw_postgres.publish.notifications import WakeRegistry
from streamfw_postgres.queue import OutboxQueue, Queue
from tests.virtual_time import now

SQL = Statements()
ROUND_TRIP = 0.002


@dataclass
class Row:
    id: int
    created_at: float
    due_at: float
    is_delayed: bool  # until a tick makes it available
    claimed_at: float = math.inf


class Server:
    """One queue. Its methods answer like the statements of the same names."""

    def __init__(self):
        self.rows = []

    def _ready(self):
        ready = [row for row in self.rows if not row.is_delayed and row.claimed_at == math.inf]
        return sorted(ready, key=lambda row: row.id)

    def _next_due(self):
        return min([row.due_at - now() for row in self.rows if row.is_delayed], default=None)

    def tick(self, _consumer):
        due = [row for row in self.rows if row.is_delayed and row.due_at <= now()]
        for row in due:
            row.is_delayed = False
        lowest = [row.id for row in self._ready()[:1]]
        return [0] * len(lowest), lowest, len(due), self._next_due(), False, None

    def _take(self, limit, after):
        rows = [row for row in self._ready() if row.id > after][:limit]
        for row in rows:
            row.claimed_at = now()
        return [(row.id, 1, 0, 0, row.created_at, "m", None, None, b"x") for row in rows]

    def claim(self, _consumer, limit, _token, _lease, _inline, _priorities, starts, *_):
        return self._take(limit, max(starts))

    def batched(self, _ids, _tokens, consumers, limits, *_):
        rows = [(consumers[0], *row) for row in self._take(limits[0], 0)]
        return [*rows, (*[None] * 10, [], [1])]

    def release(self, ids, *_):
        for row in self.rows:
            if row.id in ids:
                row.claimed_at = math.inf
                row.due_at = now()
        return ids

    def poll(self, _consumers, shards, _paused, ahead, _tokens):
        least_age = 0.2 * ahead if shards[0] == STANDS_BY else 0
        ready = any(now() - row.created_at >= least_age for row in self._ready())
        is_due = self._next_due() is not None and self._next_due() <= ahead
        return [(0, ready, is_due)] if ready or is_due else []


class Process:
    """One source, and its connection to the server. While `runs` is clear, it sends nothing."""

    last_duration = ROUND_TRIP

    def __init__(self, server, poll, batches, is_relay):
        self.runs = asyncio.Event()
        self.runs.set()
        self.tasks = Supervisor()
        self.poller = Poller(self, "streamfw", poll, self.tasks)
        host = Mock(statements=SQL, poller=self.poller, shared=lambda _: self, sessions=Mock(timeout=30), closed=False)
        host.settings = Mock(schema="streamfw", poll=poll, max_body=1000)
        host.upkeep = Mock(next_aligned_time=lambda at, _: at + 3600, measure_depth=AsyncMock(return_value=(0, 0, 0)))
        batchers = Batchers(host.sessions, "streamfw", self.poller, self.tasks)
        batchers.unordered.connection = self
        batchers.unordered.is_refused = not batches
        queue = OutboxQueue("q") if is_relay else Queue("q")
        self.source = lease_source(host, Subscription("q", "g", source=queue), 1, 3600, batchers)
        self.source.reader.messages._connection = self
        self.candidate = Candidate()
        self.candidate.add(self.source, "")
        self.wakes = WakeRegistry()
        self.wakes.add("q", self.source)
        self._statements = {
            SQL.tick: server.tick,
            SQL.claim: server.claim,
            SQL.settle_others: server.release,
            batchers.unordered._sql: server.batched,
            self.poller._sql: server.poll,
            SQL.register_group: lambda *_: 1,
            SQL.usual_priority: lambda *_: False,
        }

    async def fetch(self, sql, *values, timeout=None):
        await self.runs.wait()
        await asyncio.sleep(ROUND_TRIP / 2)
        answer = self._statements[sql](*values)
        await asyncio.sleep(ROUND_TRIP / 2)
        return answer

    row = value = fetch

    async def consume(self):
        await self.source.start()
        while True:
            self.source.record_committed([row.id for row in await self.source.fetch(5, 10**6)])

    def hear(self, payload):
        if payload == "p=":
            self.poller.start_burst()
        else:
            self.wakes.on_notification(payload, self.candidate.standby_sources)
