"""Processes of three groups on a NATS stream, and its servers, are killed and cut off; see `nats_member`."""

import asyncio
import random
import re
import time
from collections import Counter
from contextlib import AsyncExitStack

from streamfw import App
from streamfw.contracts.administration import Administration
from streamfw_nats import NatsBroker
from streamfw_nats.names import durable_name_of
from tests.faults.lines import lines_of
from tests.faults.pace import Pace
from tests.faults.plan import fault_plan
from tests.faults.processes import Processes
from tests.faults.redis_faults import KILLED, STILL, judged, publish
from tests.faults.redis_member import GROUPS, KEYS, LEASE, NAME
from tests.helpers import eventually, worked_off
from tests.services.nats import Cluster
from tests.services.proxy import Proxy

NODE_KILLED = "node killed (SIGKILL)"
WEIGHTS = {KILLED: 6, "connections reset": 5, NODE_KILLED: 3, "network swallowed": 2, STILL: 1}


class Servers:
    """One server or a cluster, with a proxy before each node. `outages` has the times at which a node was away."""

    def __init__(self, server):
        self._cluster = server if isinstance(server, Cluster) else None
        self._server, self._nodes = server, server.nodes if self._cluster else [server]
        self.proxies = [Proxy.to_tcp("127.0.0.1", node.port) for node in self._nodes]
        self.outages = []

    def url(self, direct=False):
        ports = [one.port for one in (self._nodes if direct else self.proxies)]
        return self._server.url_at(*ports)

    def stream(self):
        (name,) = self._server.api("STREAM.NAMES", {"subject": NAME})["streams"]
        return name

    def consumers(self):
        return sorted(self._server.api(f"CONSUMER.NAMES.{self.stream()}")["consumers"])

    def has_all_groups(self):
        """Say whether the members, which start together, have created their groups and left no other consumer."""
        streams = self._server.api("STREAM.NAMES", {"subject": NAME})["streams"]
        return streams and self.consumers() == sorted(durable_name_of(NAME, group) for group in GROUPS)

    def kill_a_node(self, chance):
        """Kill the leader of the stream or of a group, and start it again. In half of the cases, the others elect a
        leader first."""
        node, stream = self._nodes[0], self.stream()
        consumers = [None, *self.consumers()]
        if self._cluster:
            consumer = chance.choice(consumers)
            node = self._cluster.leader(stream, consumer)
        began = time.monotonic()
        node.kill()
        if self._cluster and chance.random() < 0.5:
            self._cluster.leader(stream, consumer)
        node.start()
        if self._cluster:
            self._cluster.wait_until_current()
        self.outages.append((began, time.monotonic()))


async def nats_run(server, directory, seed, faults, waves):
    """Publish `waves` messages per key during the faults. Return the counts, or fail with what is wrong."""
    chance, pace, servers = random.Random(seed), Pace(waves, faults), Servers(server)
    plan, harmed, unknown = fault_plan(WEIGHTS, faults, chance), {}, set()
    members = Processes(directory, "nats_member", lambda log: [servers.url(), str(log)], "member")
    async with AsyncExitStack() as stack:
        for proxy in servers.proxies:
            await stack.enter_async_context(proxy)
        stack.push_async_callback(members.abandon)
        async with App(broker=NatsBroker(servers.url())).running() as app, asyncio.TaskGroup() as tasks:
            for name in [await members.start() for _ in range(3)]:
                await members.until_begun(name)
            await eventually(lambda: asyncio.to_thread(servers.has_all_groups))
            tasks.create_task(publish(app, waves, pace, unknown))
            for fault in plan:
                name = chance.choice(members.names)
                await members.until_begun(name)
                pace.fault_is_over()  # the next portion flows during this fault
                await asyncio.sleep(chance.uniform(0.1, 0.5))
                if fault in (KILLED, STILL):
                    harmed[name] = fault
                await _harm(fault, name, members, servers, chance)
        async with NatsBroker(servers.url(direct=True)).connect() as connection:

            async def left():
                members.check()
                queues = await Administration.of(connection).queues()
                return sum(one.waiting + one.delayed + one.in_work for one in queues)

            await worked_off(left)
        await members.end()
    for log in directory.glob("*.err"):  # a short lease also ends in an outage, and on a busy machine
        if re.search(r"the lease of \d+ messages .* has ended", log.read_text()):
            harmed.setdefault(log.stem, "lease ended")
    happened = Counter(plan)
    counts = {"kills": happened.pop(KILLED), "faults": dict(happened), "outcome_unknown": len(unknown)}
    return counts | judged_with_outages(lines_of(directory), waves * KEYS, harmed, unknown, servers.outages)


def judged_with_outages(lines, published, harmed, unknown, outages):
    """See `judged`. A killed node may also lose the acknowledgements of the second before, and those that are sent
    until it is back."""

    def is_in_doubt(words):
        return len(words) == 3 and any(began - 1 < float(words[2]) < ended for began, ended in outages)

    lines = [(NODE_KILLED if is_in_doubt(words) else process, words) for process, words in lines]
    return judged(lines, published, harmed | {NODE_KILLED: NODE_KILLED}, unknown)


async def _harm(fault, name, members, servers, chance):
    if fault == KILLED:
        await members.kill(name)
        await members.start()
    elif fault == STILL:
        await members.stand_still(name, 1.5 * LEASE)
    elif fault == NODE_KILLED:
        await asyncio.to_thread(servers.kill_a_node, chance)
    else:
        if fault == "network swallowed":
            for proxy in servers.proxies:
                proxy.black_hole()
            await asyncio.sleep(0.5)
        for proxy in servers.proxies:
            proxy.cut()
            proxy.resume()
