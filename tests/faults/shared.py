"""A shared group whose processes are killed, suspended and replaced, and whose server is killed.

A quarter of the messages has one key. Probes, which have negative numbers and a key each, measure how long a fault of
one process delays the keys that it does not hold.
"""

import asyncio
import random
import signal
import time
from collections import Counter
from contextlib import suppress
from dataclasses import asdict

from streamfw.administration import Administration
from streamfw.brokerkit.leases.term import term_of
from streamfw.brokerkit.shared import snapshots
from streamfw.brokerkit.shared.inspection import inspect_group
from streamfw.contracts.store.journals import JournalStore
from streamfw.errors import BrokerError
from streamfw.testing.conformance._kit import outgoing
from streamfw_postgres import PostgresBroker
from tests.helpers import eventually, worked_off

from .findings import Judged, Pauses
from .plan import fault_plan
from .processes import Processes
from .shared_member import ENTRY, LOG

LEASE = 2.0
KILLED, PAUSED, SUSPENDED, LEFT = "killed", "suspended for 0.6 s", "suspended beyond the lease", "members that left"
CUT, CRASH = "connections ended by the server", "server killed (SIGKILL)"
WEIGHTS = {KILLED: 17, PAUSED: 20, SUSPENDED: 2, LEFT: 4, CUT: 5, CRASH: 2}
_CUT = """select pg_terminate_backend(pid) from pg_stat_activity
where datname = current_database() and pid <> pg_backend_pid()"""


def key_of(number):
    return str(number if number < 0 else number % 2000 if number % 4 else 0)


def entries_in(directory):
    """Return time, number, address, attempt and process of all handled messages, by time."""
    return sorted((*one, path.stem) for path in directory.glob("*.log") for one in ENTRY.iter_unpack(path.read_bytes()))


def judge(entries, published, faults, lapsed):
    """`faults`: kind, process or None, start and end. `lapsed`: processes that have reported an ended lease."""
    found, last, numbers, earlier = Judged(published), {}, set(), {}
    overtaken, unexplained = [], []
    for at, number, address, attempt, process in entries:
        if address in earlier:
            then, before, who = earlier[address]
            late = process if attempt < before else None  # its handler was suspended, and ends after the next attempt
            causes = [
                kind
                for kind, victim, start, end in faults
                if victim in (who, None) or (kind, victim) == (SUSPENDED, late)
                if kind not in (LEFT, PAUSED) and start < at and then < end + term_of(LEASE)
            ] + ["lease ended"] * bool({who, process} & lapsed)
            if causes and attempt != before:
                found.duplicates[causes[0]] += 1
            else:
                unexplained.append((number, who, process))
        earlier[address] = at, attempt, process
        if number >= 0 and number not in numbers:
            numbers.add(number)
            if last.get(key_of(number), -1) > number:
                overtaken.append(number)
            last[key_of(number)] = number
    found.handled = len(numbers)
    found.wrong("lost", sorted(set(range(published)) - numbers))
    found.wrong("out of order", overtaken)
    found.wrong("repeated without a cause", unexplained)
    return found


class Run:
    def __init__(self, server, directory, connection):
        self.server, self.directory, self.connection = server, directory, connection
        arguments = lambda ledger: [server.facts.dsn, str(ledger), str(LEASE)]  # noqa: E731
        self.members = Processes(directory, "shared_member", arguments, "member")
        self.allowed = self.published = 0
        self.probes, self.faults = {}, []

    async def publish(self, step):
        while True:
            probe, end = -1 - len(self.probes), min(self.allowed, self.published + step)
            some = [outgoing("jobs", b"%d" % n, key=key_of(n)) for n in (*range(self.published, end), probe)]
            self.probes[probe] = time.monotonic()
            if not any(await self.connection.publish(some)):
                self.published = end
            await asyncio.sleep(0.02)

    async def at_work(self, count, among=None):
        """Wait until so many members have handled another message, and return them."""

        def sizes():
            self.members.check()
            begun = filter(self.members.begun, among or self.members.names)
            return {name: (self.directory / f"{name}.log").stat().st_size for name in begun}

        def grown():
            names = [name for name, size in sizes().items() if size > before.get(name, 0)]
            return len(names) >= count and names

        before = sizes()
        return await eventually(grown, message="members are at work")

    async def fault(self, kind, chance):
        members = self.members
        await eventually(lambda: sum(map(members.begun, members.names)) >= 2)
        victim, start = chance.choice(await self.at_work(1)), time.monotonic()
        if kind in (KILLED, LEFT):
            await members.kill(victim) if kind == KILLED else members.leave(victim)
            await members.start()
            await members.gone()
            await asyncio.sleep(0.3)
        elif kind in (PAUSED, SUSPENDED):
            await members.stand_still(victim, 0.6 if kind == PAUSED else term_of(LEASE) + 0.5)
        else:
            victim = None
            if kind == CUT:
                await self.server.facts.administer(_CUT)
            else:
                await asyncio.to_thread(self.server.kill)
                await asyncio.to_thread(self.server.start)
            await self.at_work(2)
        self.faults.append((kind, victim, start, time.monotonic()))

    async def left(self):
        self.members.check()
        with suppress(BrokerError):
            (status,) = [one for one in await Administration.of(self.connection).queues() if one.name == "jobs"]
            await asyncio.sleep(0.2)
            return status.waiting + status.in_work + status.delayed
        return 10**9

    async def agree(self):
        """Compare the replicas of all members with one that is loaded now."""
        for name in self.members.names:
            self.members.send(name, signal.SIGUSR1)
        await asyncio.sleep(0.3)
        async with inspect_group(
            await self.connection.open_log(LOG), JournalStore.of(self.connection), "default"
        ) as fresh:
            paths = [self.directory / f"{name}.state" for name in self.members.names]
            return all(path.exists() and path.read_bytes() == snapshots.dump(fresh.machine) for path in paths)

    def delays(self, entries):
        """Yield the waits of probes during faults of other processes. The server's faults last 2 s beyond their end."""
        for at, number, _, attempt, process in entries:
            if number < 0 and attempt == 1:
                sent = self.probes[number]
                met = [who for _, who, start, end in self.faults if start < at and sent < end + (0 if who else 2)]
                if met and not {None, process} & set(met):
                    yield at - sent


async def shared_run(server, directory, seed, messages, faults, members=4):
    """Return the counts for the soak. Fails if the oracle objects."""
    chance = random.Random(seed)
    async with PostgresBroker(server.facts.dsn, auto_migrate=True).connect() as connection:
        await connection.log_store.create_log(LOG)
        run = Run(server, directory, connection)
        publishing = asyncio.create_task(run.publish(max(1, messages // faults // 20)))
        try:
            for _ in range(members):
                await run.members.start()
            for number, kind in enumerate(fault_plan(WEIGHTS, faults, chance), 1):
                run.allowed = messages * number // faults
                await run.fault(kind, chance)
            await worked_off(lambda: messages - run.published)
            for name in run.members.names:
                await run.members.until_begun(name)
            publishing.cancel()
            await worked_off(run.left)
            await eventually(run.agree, message="all replicas agree")
            await run.members.end()
        finally:
            publishing.cancel()
            await run.members.abandon()
    said, entries = {path.stem: path.read_text() for path in directory.glob("*.err")}, entries_in(directory)
    found = judge(entries, messages, run.faults, {name for name, text in said.items() if "the leases of" in text})
    found.wrong("replicas disagreed", [name for name, text in said.items() if "disagree" in text])
    assert not found.faults, found.faults
    kinds, waits = Counter(kind for kind, *_ in run.faults), asdict(Pauses.of(run.delays(entries)))
    return {
        "kills": kinds.pop(KILLED),
        "faults": dict(kinds),
        "published": messages,
        "handled": found.handled,
        "lost": messages - found.handled,
        "duplicates": found.duplicates.total(),
        "duplicates_by_cause": dict(found.duplicates),
        "wait_of_other_keys": {"count": waits.pop("count"), "seconds": {k: round(v, 3) for k, v in waits.items()}},
    }
