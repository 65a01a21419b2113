"""Operators of a primary and its standby, as a fault of each form that reads the log.

A history is a form, a setup and some steps. During a step, the readers are running, behind or stopped, and a client
writes. After each step, `wal_pair_oracle` judges. ``python -m tests.faults.wal_pair SEED..`` runs single histories.
"""

import asyncio
import random
import re
import sys
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from unittest import mock

from streamfw.errors import BrokerRefused
from streamfw_postgres import Wal
from tests.faults.wal_pair_apps import FORMS, MAX_STALL, TABLES, Service
from tests.faults.wal_pair_oracle import LOOK, Oracle
from tests.services.postgres import NEWEST
from tests.services.postgres_pair import BEFORE_UPGRADE, PHYSICAL_SLOT, pair

SETUPS = ("plain", "log_host", "synced", "recipe")
"""``synced``: failover slots. ``recipe``: also ``synchronized_standby_slots``, as the manual says."""
STEPS = {
    "promote": ("planned", "crash", "cut off", "cut off", "cut off silently"),
    "restart": ("primary", "standby", "app", "one process"),
    "crash": ("primary", "standby", "primary, and a restart"),
    "cut_off": ("openly", "silently"),
    "drop_slot": ("one", "all"),
    "invalidate_slot": ("",),
    "restore": ("base backup", "disk", "disk, same timeline", "disk, under the standby"),
    "upgrade": ("",),
    "switch_log_host": ("keep the old slot", "drop the old slot"),
    "reshard": (1, 2, 4),
}
MODES = ("running", "running", "behind", "stopped")
# An analyze after the app's stop would be a change that pg_upgrade refuses.
_SETTINGS = {"autovacuum": "off", "wal_keep_size": "0", "shared_buffers": "16MB"}


@dataclass(frozen=True)
class History:
    """Each step is a method of `Operator`, its argument, and the readers' mode."""

    form: str
    setup: str
    steps: list
    snapshot: bool = False


def history_of(seed, length=6):
    chance = random.Random(seed)
    form, setup = [*FORMS][seed % len(FORMS)], SETUPS[seed // len(FORMS) % len(SETUPS)]
    names = [*STEPS, "promote", "promote", "restart"]
    if setup in ("synced", "recipe"):
        names.remove("switch_log_host")  # a standby cannot have a failover slot of its own
    if form == "outbox":
        names.remove("reshard")
    steps = []
    for name in chance.choices(names, k=length):
        how, mode = chance.choice(STEPS[name]), chance.choice(MODES)
        if how == "disk, same timeline" and mode == "stopped":
            mode = "running"  # otherwise all that could tell goes back with the disk, as the manual says
        steps.append((name, how, mode))
        if chance.random() < 0.7:
            steps.append(("accept", "", "running"))
    return History(form, setup, steps, snapshot=chance.random() < 0.4)


class Operator:
    """Takes the steps. Each returns the arguments of `Oracle.judge`, or None if it is safe."""

    def __init__(self, servers, history):
        self.servers, self.setup = servers, history.setup
        failover = history.setup in ("synced", "recipe")
        self.service = Service(servers, history.form, failover=failover, snapshot=history.snapshot)
        self.oracle = Oracle(self.service)
        self.mode = "running"

    @property
    def reads_standby(self):
        return self.service.log_host == self.servers.log_host

    @property
    def decoder(self):
        """The server whose slots are read."""
        return self.servers.standby if self.reads_standby else self.servers.primary

    async def configure(self, **options):
        await self.servers.configure(sync_slots=self.service.failover, hold_back=self.setup == "recipe", **options)

    async def begin(self):
        await self.configure()
        await self.servers.primary.execute(TABLES)
        if self.setup == "log_host":
            self.service.log_host = self.servers.log_host
        self.service.start()
        await self.oracle.judge()
        await self.oracle.expect(lambda: self.service.copies or not self.service.snapshot, "the table is not copied")

    async def take(self, name, how, mode):
        if name == "accept":
            await self.accept()
            return
        if name in ("cut_off", "reshard"):
            await self.accept()  # a gap would hide that the processes are green
        if name == "promote" and self.service.failover:
            await self.servers.slots_synced()
        if self.reads_standby:
            await self.servers.feedback_stored()
        await self.servers.replayed()
        self.mode = mode
        verdict = await getattr(self, name)(how)
        self.service.free.set()
        self.service.start()
        await self.oracle.judge(**verdict or {})
        self.oracle.counts[name] += 1

    async def lag(self):
        """Bring the readers into the step's mode, and write."""
        if self.mode == "stopped":
            await self.service.stop()
        elif self.mode == "behind":
            self.service.free.clear()
        return await self.service.write()

    async def deliver(self):
        """Write what a step will lose, and let running readers deliver it, if they can."""
        self.service.start()
        await self.oracle.delivers_or_complains(await self.oracle.expect(self.service.write, "the outbox refuses"))

    # -- steps

    async def accept(self):
        if self.oracle.gaps:
            async with self.service.console() as connection:
                await connection.slot_commands.accept_gaps(await connection.slot_commands.gaps())
            self.oracle.gaps = set()
            await self.oracle.judge()
            self.oracle.counts["accept"] += 1

    async def promote(self, how):
        servers, service = self.servers, self.service
        is_safe = self.reads_standby or self.setup == "recipe"
        if how.startswith("cut off"):
            await servers.cut_off(silently="silently" in how)
            await self.deliver()
            await self.lag()
        else:
            await self.lag()
            await servers.replayed()
            is_safe = is_safe or (service.failover and self.mode != "stopped")  # the reader knows what it has read
        await servers.promote(planned=how == "planned")
        await service.write()
        await servers.rebuild()
        return {"doubt": not is_safe}

    async def restart(self, what):
        await self.lag()
        if what == "app":
            await self.service.stop(publisher=True)
        elif what == "one process":
            self.service.free.set()
            await self.service.members[0].stop()
        else:
            await getattr(self.servers, what).restart()
        await self.service.write()

    async def crash(self, which):
        await self.lag()
        server = self.servers.standby if which == "standby" else self.servers.primary
        await server.crash()
        if which == "standby":
            await self.service.write()
        await server.start()
        if "restart" in which:
            await server.restart()
        await self.service.write()
        # The crash clears the slot's statistics. On a standby, nothing else tells it from one that was created again.
        return {"doubt": which == "standby" and self.reads_standby and self.mode == "stopped"}

    async def cut_off(self, how):
        await self.servers.cut_off(silently=how == "silently")
        await self.lag()
        self.service.free.set()
        await self.deliver()
        await self.servers.reconnect()

    async def drop_slot(self, which):
        await self.lag()
        slots = await self.decoder.slots()
        for slot in slots if which == "all" else slots[:1]:
            await self.decoder.drop_slot(slot)
        await self.service.write()
        return {"doubt": True}

    async def invalidate_slot(self, _):
        """Let the server give the slots up. The operator then does what the error says."""
        service, oracle = self.service, self.oracle
        await service.stop()
        await service.write()
        await (self._vacuum_behind_the_standby() if self.reads_standby else self._remove_the_log())
        lost = "select array_agg(slot_name) from pg_replication_slots where invalidation_reason is not null"
        slots = await oracle.expect(lambda: self.decoder.fetchval(lost), "the step has left the slots valid")

        async def is_refused():
            return await service.write() is None

        if service.form == "outbox":
            await oracle.expect(is_refused, "the outbox accepts messages for a lost slot")
        errors = service.members[0].errors
        errors.clear()
        service.start()
        await oracle.expect(lambda: errors, "a process starts with a lost slot")
        assert ("max_slot_wal_keep_size" in errors[0]) != self.reads_standby, f"the wrong reason: {errors[0]}"
        await service.stop()
        for slot in slots:
            await self.decoder.drop_slot(slot)
        return {"doubt": True}

    async def _remove_the_log(self):
        primary = self.servers.primary
        for _ in range(3):
            await primary.execute("select pg_log_standby_snapshot(), pg_switch_wal()")
        await primary.execute("checkpoint")
        await self.servers.replayed()
        await primary.set(max_slot_wal_keep_size="32MB")
        await primary.execute("checkpoint")
        await primary.set(max_slot_wal_keep_size=None)

    async def _vacuum_behind_the_standby(self):
        primary, standby = self.servers.primary, self.servers.standby
        await standby.stop()
        await primary.drop_slot(PHYSICAL_SLOT)  # as if there were no primary_slot_name
        for slot in await primary.slots():
            await primary.drop_slot(slot)
        for statement in ("create table passing ()", "drop table passing", "vacuum pg_class"):
            await primary.execute(statement)
        await primary.execute("select pg_logical_emit_message(true, 'flush', '')")
        await standby.start()
        await self.configure()
        await self.servers.replayed()

    async def restore(self, how):
        backup = await self.servers.back_up(with_slots=how != "base backup")
        await self.deliver()
        await self.lag()
        if "under the standby" in how and self.reads_standby:
            await asyncio.to_thread(self.servers.primary.own.restore, backup, new_timeline=True)
            self.service.free.set()
            await self.deliver()
        else:
            await self.servers.restore(backup, new_timeline="same timeline" not in how)
            await self.service.write()
        await self.servers.rebuild()
        return {"doubt": True}

    async def upgrade(self, _):
        await self.service.stop(publisher=True)
        if self.reads_standby:
            for slot in await self.servers.primary.slots():
                await self.servers.primary.drop_slot(slot)
        await self.servers.upgrade()
        await self.servers.rebuild()
        self.service.start(readers=False)
        await self.service.write()
        return {"doubt": self.reads_standby}  # a new standby has no slots

    async def switch_log_host(self, how):
        service, before = self.service, self.decoder
        await self.lag()
        await service.stop(publisher=True)
        service.log_host = None if service.log_host else self.servers.log_host
        if self.decoder is before:  # log_host= named the promoted standby
            return None
        await service.write()
        for slot in await before.slots() if how == "drop the old slot" else ():
            await before.drop_slot(slot)
        return {"doubt": True, "must_report": how == "keep the old slot"}

    async def reshard(self, count):
        service = self.service
        await self.lag()
        before = service.shards

        async def is_done():
            service.shards = count
            subscriptions = [one.subscription for one in service.build().build().subscribers]
            service.shards = before
            try:
                async with service.console() as connection:
                    await connection.slot_commands.reshard(subscriptions)
            except BrokerRefused as error:  # a copy or an earlier change has to end first
                service.members[0].errors.append(str(error))
                if left := re.search(r"'(\w+)' is used for something else", str(error)):
                    await self.decoder.drop_slot(left[1])  # which log_host= has left there
                service.free.set()
                service.start()
                return False
            return True

        await self.oracle.expect(is_done, "the number of shards cannot be changed")
        service.shards = count
        await service.write()
        await service.stop()


@contextmanager
def hurried():
    """Let the readers notice in a second what they usually notice in minutes."""
    with (
        mock.patch("streamfw_postgres.wal.reader._STATUS_INTERVAL", LOOK),
        mock.patch("streamfw_postgres.capture.Wal", partial(Wal, max_stall=MAX_STALL)),
    ):
        yield


async def pair_run(history):
    """Run a history on a new pair, within `hurried`. Return counts."""
    upgrades = any(name == "upgrade" for name, _, _ in history.steps)
    async with pair(BEFORE_UPGRADE if upgrades else NEWEST, settings=_SETTINGS) as servers:
        operator, taken = Operator(servers, history), []
        async with operator.service.running():
            try:
                await operator.begin()
                for step in history.steps:
                    taken.append(step)
                    await operator.take(*step)
            except Exception as error:
                error.add_note(repr(History(history.form, history.setup, taken, history.snapshot)))
                error.add_note(f"errors: {[member.errors[-2:] for member in operator.service.members]}")
                raise
    return operator.oracle.counts + Counter(delivered=len(set(operator.service.delivered)))


if __name__ == "__main__":
    with hurried():
        for argument in sys.argv[1:]:
            print(argument, dict(asyncio.run(pair_run(history_of(int(argument))))))
