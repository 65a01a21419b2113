"""Three RabbitMQ nodes that go away in turn, under two replicas with an ordered and a plain subscriber.

The servers and the replicas have their default timeouts, so a round shows how long a queue really stands still.
"""

import asyncio
import random
import time
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from streamfw import App, Message, subscriber
from streamfw_rabbit import RabbitBroker
from tests.brokers.rabbit.rabbit_broker_kit import raw
from tests.faults.findings import Judged, Pauses
from tests.faults.pace import Pace
from tests.faults.rabbit_app import GROUP, ORDERED
from tests.faults.rabbit_flow import Flow
from tests.faults.rabbit_ledger import RabbitLedger, Watch, read, recording
from tests.faults.rabbit_oracle import Fate, judge
from tests.helpers import eventually, worked_off
from tests.services.rabbit import OwnCluster

__all__ = ["NodeRun", "rabbit_node_run"]

PLAIN: Final = "plain"
QUEUES: Final = (f"{ORDERED}.{GROUP}", f"{PLAIN}.{GROUP}")
KILLED: Final = "node killed (SIGKILL)"
STOPPED: Final = "node restarted"
RECOVERY: Final = 180.0  # seconds; the server waits for a lost consumer for 60
LONG_WAIT: Final = 45.0  # seconds of an ordered queue's standstill that a replica must have explained


@dataclass(frozen=True, slots=True)
class Outage:
    """`target`: the node's role for the ordered queue. `stays_away`: it starts only when both queues work again."""

    kind: str
    target: Literal["active consumer", "leader"]
    stays_away: bool


OUTAGES: Final = (
    Outage(KILLED, "active consumer", stays_away=True),
    Outage(KILLED, "active consumer", stays_away=False),
    Outage(KILLED, "leader", stays_away=True),
    Outage(STOPPED, "active consumer", stays_away=True),
    Outage(STOPPED, "leader", stays_away=False),
)


@dataclass(frozen=True, slots=True)
class NodeRun:
    """`recoveries`: from the start of each outage until both subscribers had handled a fresh message."""

    judged: Judged
    faults: Counter[str]
    unknown: int
    recoveries: Pauses


def _replica(ledger: RabbitLedger, url: str, chance: random.Random) -> App:
    @subscriber(ORDERED, workers=4, ordered_by="key")
    @subscriber(PLAIN, workers=4)
    async def handle(message: Message) -> None:
        began = time.monotonic_ns()
        await asyncio.sleep(chance.random() * 0.05)
        ledger.handled(began, message)

    return App(handle, name=GROUP, broker=RabbitBroker(url))


class _Outages:
    """Takes nodes away, and waits for the replicas to recover. `fates` are for the oracle."""

    def __init__(self, cluster: OwnCluster, replicas: list[App], flow: Flow, watch: Watch) -> None:
        self._cluster = cluster
        self._replicas = replicas
        self._flow = flow
        self._watch = watch
        self._reasons: set[str] = set()
        self.fates: list[Fate] = []
        self.recoveries: list[float] = []

    async def run(self, pace: Pace, chance: random.Random) -> None:
        for outage in chance.sample(OUTAGES, len(OUTAGES)):
            await asyncio.sleep(chance.uniform(0.3, 1.0))
            await self._happen(outage)
            await self.until_whole()
            pace.fault_is_over()

    async def until_whole(self) -> None:
        """Wait until the queues have a member on each node, so that they survive the next outage."""
        cluster = self._cluster
        await eventually(lambda: all(cluster.members(queue, 0) == len(cluster) for queue in QUEUES), RECOVERY)
        await eventually(lambda: all(replica.health().ok for replica in self._replicas), RECOVERY)

    async def _happen(self, outage: Outage) -> None:
        cluster = self._cluster
        find = cluster.leader if outage.target == "leader" else cluster.active_consumer
        end = cluster.kill if outage.kind == KILLED else cluster.stop
        node = await asyncio.to_thread(find, QUEUES[0], 0)
        self._reasons.clear()

        began = time.monotonic_ns()
        await asyncio.to_thread(end, node)
        if not outage.stays_away:
            await asyncio.to_thread(cluster.start_all)
        probes = await self._flow.probe()
        await eventually(lambda: self._has_handled(probes), RECOVERY, f"{probes} are handled after {outage}")
        seconds = (time.monotonic_ns() - began) / 1e9
        await asyncio.to_thread(cluster.start_all)

        self.fates.append(Fate(began, outage.kind, time.monotonic_ns()))
        self.recoveries.append(seconds)
        if outage.stays_away and seconds > LONG_WAIT:
            is_explained = any("consumer_disconnected_timeout" in reason for reason in self._reasons)
            assert is_explained, f"no replica has explained a wait of {seconds:.0f} s after {outage}"

    def _has_handled(self, probes: list[tuple[str, int]]) -> bool:
        for replica in self._replicas:
            self._reasons.update(diagnosis.reason for diagnosis in replica.health().states.values())
        return self._watch.look().issuperset(probes)


async def rabbit_node_run(cluster: OwnCluster, directory: Path, *, seed: int, messages: int) -> NodeRun:
    """Publish `messages` during all `OUTAGES`, and end when they are handled and the queues are empty."""
    chance = random.Random(seed)
    ledger = RabbitLedger(directory / "replicas.log")
    watch = Watch(directory)
    replicas = [_replica(ledger, cluster.url(first), random.Random(seed + first)) for first in (0, 1)]
    publisher = App(name="publisher", broker=RabbitBroker(cluster.url(2)))
    flow = Flow(publisher, (ORDERED, PLAIN))
    pace = Pace(messages, len(OUTAGES))
    outages = _Outages(cluster, replicas, flow, watch)

    with recording(ledger):
        async with AsyncExitStack() as running:
            for app in (*replicas, publisher):
                await running.enter_async_context(app.running())
            await outages.until_whole()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(flow.publish(messages, pace))
                tasks.create_task(outages.run(pace, chance))
            await worked_off(lambda: len(flow.missing(watch.look())), "all messages are handled", RECOVERY)
            await _until_empty(cluster)

    judged = judge(read(directory), flow.published, flow.answers, outages.fates, flow.key_of)
    faults = Counter(fate.kind for fate in outages.fates)
    return NodeRun(judged, faults, flow.unknown, Pauses.of(outages.recoveries))


async def _until_empty(cluster: OwnCluster) -> None:
    async with raw(cluster.facts(0)) as other:
        for queue in QUEUES:
            await other.left(queue, 0)
