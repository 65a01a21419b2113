"""The history of a case: its events in a row while handlers are at work, and its change of configuration."""

import asyncio
import itertools
import random
import sqlite3
from contextlib import asynccontextmanager, closing

from streamfw.brokerkit.leases.term import term_of
from streamfw.cli import remaining

from . import oracle
from .cases import when
from .ledger import BACK, BLIP, LATE, MAIN_GROUP, NEW, OLD, PEER, SHORT, TIMEOUT
from .service import Service

_SETTLING = 12  # tenths of a second for the replicas to store their outcomes; counted in sleeps, so load stretches it
_BACKLOG = 140  # more than a quarter of the prefetch of an ordered subscriber on RabbitMQ
_WITH_A_BACKLOG = when(
    source="rabbit", order="key", publisher="plain many foreign", limit="not rate", peer="not failing", children="none"
)


class History:
    def __init__(self, scenario, proxies):
        self._scenario, self._proxies = scenario, proxies
        self._case, self._ledger = scenario.case, scenario.ledger
        self._ahead = [event for event in self._case.events if event != "failing"]
        self._config, self._numbers = OLD, itertools.count(1)
        self._workers, self._others = [], []  # the equal replicas, the oldest first; the peer, and a move's other group

    async def begin(self):
        if self._case.peer != "none":  # as the first replica, it gets the most work
            apart = self._case.peer == "blocking"
            self._others.append(await self._scenario.start(MAIN_GROUP, PEER, apart=apart))
        await self._join()
        if self._case.change == "move":
            self._others.append(await self._start(LATE))

    async def run(self):
        """A move comes last. Another change comes after the first event."""
        case = self._case
        if self._ahead or case.pace == "slow":
            await self._happen()
        if case.change in ("name", "group", "url"):
            await self._change()
        while self._ahead:
            await self._happen()
        if case.pace == "slow":
            await self._outlast_the_timers()
        if case.change == "move":
            await self._scenario.give_up()
            await self._scenario.purge_dead_letters()
            await self._move(NEW)
            await self._move(BACK)

    # -- replicas

    async def _start(self, role, config=None):
        config = config or self._config
        doomed = role == MAIN_GROUP and "kill" in self._ahead
        name = f"{config}-{role}-{next(self._numbers)}"
        apart = doomed or self._case.change == "move"
        return await self._scenario.start(role, name, apart=apart, config=config, doomed=doomed)

    async def _join(self):
        self._workers.append(await self._start(MAIN_GROUP))

    async def _leave(self):
        await self._scenario.stop(self._workers.pop(0))

    # -- events

    async def _happen(self):
        scenario = self._scenario
        event = self._ahead[0] if self._ahead else None
        if event in ("leave", "blip", "silent", "cutoff") and len(self._workers) < 2:
            await self._join()
        if event in ("kill", "outage", "blip", "timeout", "lost", "silent", "cutoff", "refusal"):
            await self._let_settle()
        if event != "failover":
            await self._hold()
        await scenario.health()
        if event:
            await getattr(self, f"_on_{self._ahead.pop(0)}")()

    async def _let_settle(self):
        self._ledger.note("settling")
        for _ in range(_SETTLING):
            await asyncio.sleep(0.1)
        await self._scenario.health()
        self._ledger.note("settled")

    def _held(self):
        return {call.call for call in self._scenario.calls_at_work() if any(one.act == "hold" for one in call.items)}

    async def _hold(self):
        """Publish messages whose handlers stay at work, with others beside them and behind them."""
        scenario, ledger = self._scenario, self._ledger
        keys = ["held", "slow"] if self._case.pace == "slow" else ["held"]  # on Kafka, each has its own partition
        if self._case.pace == "quick" or not self._held():
            held = set(await scenario.wave(keys, "hold"))
            await scenario.wave()
            if not (self._case.in_kafka and self._case.event == "failing"):  # the failing key holds its partition
                await scenario.until("a held handler", lambda: self._held() or held & ledger.by_item("handled").keys())
        await scenario.wave(keys)

    def _release(self):
        """Quick handlers end when the next step has begun."""
        if self._case.pace == "quick":
            self._scenario.release()

    async def _outlast_the_timers(self):
        held = self._held()
        await self._scenario.until("the end of the slow handlers", lambda: not held & self._held())
        self._scenario.release()

    async def _on_join(self):
        self._release()
        await self._join()

    async def _on_leave(self):
        self._release()
        await self._leave()

    async def _on_restart(self):
        self._release()
        await self._leave()
        await self._join()

    async def _on_deploy(self):
        self._release()
        for _ in range(len(self._workers)):
            await self._join()
            await self._scenario.wave()
            await self._leave()

    async def _on_kill(self):
        await self._scenario.kill(self._workers.pop(0))
        self._release()
        await self._join()

    async def _on_pause(self):
        self._release()
        await self._order("pause", "paused")
        await self._scenario.wave()
        await self._order("resume", "resumed")

    async def _order(self, order, answer):
        ledger = self._ledger
        is_alone = len(self._workers) == 1 and not self._others  # so a pause of its whole group stops no other one
        ledger.note(order, replica=self._workers[0].name, text="stored" if is_alone else "")
        await self._scenario.until(f"the {order}", lambda: len(ledger.of(answer)) == len(ledger.of(order)))

    async def _on_outage(self):
        async with self._away("outage", [self._proxies.postgres]):
            self._release()
            await asyncio.sleep(term_of(SHORT) + 0.5)
            if oracle.needs_its_store(self._case):
                await self._scenario.reaches(self._scenario.red, 0.5)
        await self._recover()

    async def _on_blip(self):
        """The held handler runs on until a lease that was not renewed would have ended."""
        await self._wait_between_two_renewals()
        async with self._away("blip", [self._proxies.postgres, self._proxies.broker]), self._file_locked():
            await asyncio.sleep(BLIP)
        await asyncio.sleep(SHORT / 2)
        self._release()
        await self._recover()

    async def _wait_between_two_renewals(self):
        moment = random.Random(f"{self._case} {len(self._ahead)}").random()
        await asyncio.sleep(moment * SHORT / 3)

    @asynccontextmanager
    async def _away(self, how, proxies, replica=""):
        proxies = [proxy for proxy in proxies if proxy]
        self._ledger.note("away", text=how, replica=replica)
        for proxy in proxies:
            await proxy.refuse()
            proxy.cut()
        yield
        for proxy in proxies:
            await proxy.listen()
        self._ledger.note("back", text=how)

    @asynccontextmanager
    async def _file_locked(self):
        """A file is away while another program holds its lock."""
        if self._case.source != "sqlite":
            yield
            return
        path = self._scenario.site.foreign.removeprefix("sqlite:///")
        with closing(sqlite3.connect(path, timeout=120, check_same_thread=False)) as db:
            await asyncio.to_thread(db.execute, "begin immediate")
            yield

    async def _recover(self):
        await self._scenario.until("green health after the outage", self._scenario.green, 0.5, patience=2)
        self._ledger.note("recovered")

    async def _on_timeout(self):
        if self._case.matches(_WITH_A_BACKLOG):
            await self._scenario.wave(["held"] * _BACKLOG)
            await asyncio.sleep(TIMEOUT + 1)  # a second timeout, which finds only a part of the backlog fetched
        await asyncio.sleep(TIMEOUT + 1)
        self._release()

    # -- changes of the configuration

    async def _change(self):
        """All replicas stop, and messages of the old configuration wait for those of the new one."""
        scenario = self._scenario
        while self._workers:
            await self._leave()
        await scenario.wave()
        self._config = NEW
        await scenario.start_web(NEW)
        await scenario.wave()
        if self._case.change == "group":
            await scenario.start(LATE, LATE, config=NEW)
            self._ledger.note("subscribed", group=LATE)
        await self._join()

    async def _move(self, config):
        """Follow steps 2 to 5 of migrating/to-another-broker.md. Each group has its own processes."""
        scenario, former = self._scenario, self._config
        old, self._workers, self._others = self._workers + self._others, [], []
        self._config = config
        for app in self._apps(config):
            await app.create_groups()
        if not self._case.in_sqlite:  # there a held handler would stop all publishes
            await scenario.wave(["held"], "hold")
        await scenario.wave()
        if self._case.pace == "quick" or self._case.has("timeout"):  # a slow transaction would time out each time
            scenario.release()
        await scenario.start_web(OLD if config == BACK else config)  # the alias comes with step 4
        await scenario.wave()
        if self._case.order != "none":
            await self._wait_for_the_old_broker(former, old, keep_workers=True)
        if config == BACK:
            await scenario.start_web(BACK)
        await self._join()
        await scenario.wave()
        self._others.append(await self._start(LATE))
        await self._wait_for_the_old_broker(former, old, keep_workers=False)
        scenario.release()

    async def status(self):
        """Return what ``status --remaining`` finds."""
        return [
            queue.what for app in self._apps(self._config) for queue in await remaining._read_remaining(app.build())
        ]

    def _apps(self, config):
        return [
            Service(self._case, self._scenario.site, self._ledger, role, config=config).app
            for role in (MAIN_GROUP, LATE)
        ]

    async def _wait_for_the_old_broker(self, config, workers, keep_workers):
        """Ask ``status --remaining`` until it finds nothing, also after the old workers have stopped."""
        scenario, built = self._scenario, [app.build() for app in self._apps(config)]
        found = []

        async def nothing_waits():
            found[:] = [queue.what for one in built for queue in await remaining._read_remaining(one)]
            return all(what.startswith("the broker does not tell") for what in found)

        while True:
            await scenario.until("the messages of the old broker", nothing_waits, 0.5)
            if keep_workers and not found:
                return
            while workers:
                await scenario.stop(workers.pop())
            if await nothing_waits():
                return
            scenario.release()  # otherwise each drain would give the slow handlers' messages back
            workers += [await self._start(role, config) for role in (MAIN_GROUP, LATE)]
