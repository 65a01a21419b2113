"""The events in which a part is only half broken: it answers wrongly, late, not to everybody, or not at all."""

import asyncio
from contextlib import asynccontextmanager

from . import excuses, oracle
from .history import History
from .ledger import BRIEF, LATE, MAIN_GROUP, SHORT, UNSEEN
from .service import WEB
from .ways import BROKER, STORE

_MANY_KEYS = [f"k{number}" for number in range(10)]  # each of two replicas has some of them
_LACKING, _NEW_WAVES = [f"k{number}" for number in range(12)], 4
_UNSURE = "unsure"  # the act of an item whose publish gets no answer
_FULL = 4.0  # seconds


class HalfBrokenHistory(History):
    def __init__(self, scenario, proxies, levers):
        super().__init__(scenario, proxies)
        self._levers = levers

    def _ways(self, *sides, roles=(MAIN_GROUP,)):
        return [proxy for one in self._scenario.replicas if one.role in roles for proxy in one.ways.to(*sides)]

    def _at_work(self):
        """Return a replica that runs a held handler, if there is one."""
        held = self._held()
        names = {call.replica for call in self._ledger.of("begin", MAIN_GROUP) if call.call in held}
        return next((one for one in self._scenario.replicas if one.name in names), self._workers[0])

    async def _work_off(self, what):
        await self._scenario.until(what, self._scenario.only_failures_wait)

    # -- a failover

    async def _on_failover(self):
        """The standby lacks a backlog that every group has finished. It gets a greater one before the
        replicas reach it."""
        scenario = self._scenario
        scenario.release()
        await self._finish_everything()
        promote = await self._levers.stop_replication()
        lacking = await scenario.wave(_LACKING)
        await self._finish_everything()
        self._ledger.note("lacking", *lacking)
        await scenario.stop_web()
        sides = [BROKER] if self._case.broker_fails_over else [STORE] + [BROKER] * self._case.on_postgres
        proxies = self._ways(*sides, roles=oracle.groups_of(self._case))
        self._ledger.note("away", text="failover")
        for proxy in proxies:  # new connections wait, so only a statement that is under way sees an error
            proxy.cut()
            proxy.black_hole()
        await asyncio.to_thread(promote)
        await scenario.connect()
        await scenario.start_web(self._config)
        for _ in range(_NEW_WAVES):
            await scenario.publisher.publish(*scenario.items(_LACKING[:4]))
        for proxy in proxies:
            proxy.resume()
        self._ledger.note("back", text="failover")
        await self._work_off("the messages after the failover")
        await self._recover()

    async def _finish_everything(self):
        scenario, late = self._scenario, self._scenario.late
        if late:
            await late.app.resume(late.handler)
        await scenario.until("all groups before the failover", scenario.all_have_ended)
        if self._case.publisher == "replace" and self._case.on_postgres and self._case.event != "failing":
            # A later message stands for a replaced one, which may still wait for its retry.
            await scenario.until("the retries before the failover", scenario.only_dead_letters_are_stored, 0.3)
        await self._let_settle()
        if late:
            await late.app.pause(late.handler)

    # -- lost answers

    async def _on_lost(self):
        """Lose the answers to a settlement, to a claim from each server, and to a publish of a relay or `Tracked`."""
        scenario, ways = self._scenario, self._at_work().ways
        self._ledger.note("away", text="lost")
        async with _one_lost(ways.to(BROKER) or ways.to(STORE)) as lost:
            scenario.release()
            await asyncio.wait([lost], timeout=1)
        await self._work_off("the messages after a lost answer")
        async with (
            _one_lost(self._ways(BROKER), answer=UNSEEN.encode(), commit=self._case.source == "mysql"),
            _one_lost(self._ways(STORE), answer=UNSEEN.encode()),
        ):
            await scenario.wave(act=UNSEEN)
            await self._work_off("the messages of a lost claim")
        if self._case.relayed or self._case.outbox == "tracked":
            roles = (MAIN_GROUP, WEB) if self._case.tracks_each_publish else (MAIN_GROUP,)
            async with _one_lost(self._ways(BROKER, roles=roles), request=_UNSURE.encode()):
                await scenario.wave(act=_UNSURE)
                await scenario.wave()  # behind the copies
                await self._work_off("the messages of a lost confirmation")
        self._ledger.note("back", text="lost")
        await self._recover()

    # -- a silent outage

    async def _on_silent(self):
        """One replica's new connections hang, and its old ones are silent. Half way, those that hold no session are
        reset. The held handler runs on until a lease that was not renewed would have ended."""
        case, replica = self._case, self._at_work()
        proxies = replica.ways.to(BROKER, STORE)
        sides = [STORE] if case.source in ("kafka", "rabbit", "stream") else [BROKER, STORE]
        await self._wait_between_two_renewals()
        self._ledger.note("away", text="silent", replica=replica.name)
        for proxy in proxies:
            proxy.hang()
            proxy.black_hole()
        await asyncio.sleep(BRIEF / 2)
        for proxy in [] if excuses.needs_a_session(case) else replica.ways.to(*sides):
            proxy.cut()
        await asyncio.sleep(BRIEF / 2)
        for proxy in proxies:
            proxy.resume()
        self._ledger.note("back", text="silent")
        await asyncio.sleep(SHORT)
        for proxy in proxies:
            proxy.cut_hanging()  # otherwise the case would wait for `connect_timeout`
        self._release()
        await self._recover()

    # -- one replica is cut off

    async def _on_cutoff(self):
        """The oldest replica loses its broker, but not the store. The others must do all the work."""
        scenario, replica = self._scenario, self._workers[0]
        async with self._away("cutoff", replica.ways.to(BROKER), replica=replica.name):
            scenario.release()
            await scenario.wave(_MANY_KEYS)
            await scenario.reaches(scenario.only_failures_wait)
            self._ledger.note("left", *scenario.missing(), replica=replica.name)
        await self._recover()

    # -- one group's queue is full

    async def _on_full(self):
        """The paused group's queue refuses what the relay sends, while the other group's queue takes it."""
        scenario = self._scenario
        scenario.release()
        await self._work_off("the messages before the queue is full")
        self._ledger.note("away", text="full")
        async with self._levers.full(f"{scenario.late.name}.{LATE}{scenario.site.name}"):
            await asyncio.sleep(0.3)  # a queue applies its policy a moment later
            await scenario.wave()  # a quorum queue takes a few more
            await asyncio.sleep(0.5)
            await scenario.wave(_MANY_KEYS)
            await scenario.wave()
            await asyncio.sleep(_FULL)
        self._ledger.note("back", text="full")
        await self._work_off("the messages that the full queue has refused")
        for _ in range(3):  # health.md: a process is healthy again when a publish works, or after a minute
            if not await scenario.green():
                await scenario.wave(_MANY_KEYS)
                await self._work_off("the messages after the full queue")
        await self._recover()

    # -- a passing refusal

    async def _on_refusal(self):
        self._ledger.note("away", text="refusal")
        async with self._levers.refusing():
            for proxy in self._ways(BROKER) if self._case.source != "kafka" else ():
                proxy.cut()
            await asyncio.sleep(BRIEF)
        self._ledger.note("back", text="refusal")
        self._release()
        await self._recover()


@asynccontextmanager
async def _one_lost(proxies, request=b"", answer=b"", commit=False):
    """Lose the first answer that matches at any of these proxies. Yield a future that is done from then on.

    `commit`: lose the answer to the next commit instead, because a claim on MySQL reads its rows before it commits.
    """
    loop = asyncio.get_running_loop()
    matched, lost = loop.create_future(), loop.create_future()

    def is_first(future):
        if future.done():
            return False
        future.set_result(None)
        return True

    def arm(proxy):
        def on_answer(piece):
            if answer not in piece or not is_first(matched):
                return False
            if commit:
                proxy.lose_answer(request=lambda sent: b"commit" in sent.lower(), answer=lambda _: is_first(lost))
            return not commit and is_first(lost)

        proxy.lose_answer(request=request, answer=on_answer)

    for proxy in proxies:
        arm(proxy)
    try:
        yield lost
    finally:
        for proxy in proxies:
            proxy.keep_answers()
