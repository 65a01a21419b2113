"""The steps of a case: traffic, the commits, the history while handlers are at work, more traffic, and the end."""

import asyncio
import inspect
import itertools
import math
import time
from collections import Counter
from contextlib import AsyncExitStack

import msgspec
import psutil

from streamfw.administration import Administration
from streamfw.brokerkit.leases.term import term_of
from streamfw.errors import BrokerUnavailable
from tests.features.dashboard.kit import visiting

from . import excuses, oracle
from .cases import HALF_BROKEN
from .half_broken import HalfBrokenHistory
from .ledger import BAD, LATE, MAIN_GROUP, OLD, OTHER_GROUP, SHORT, Item
from .oracle import RUNNING
from .publishers import Publisher
from .replicas import Process, Replica
from .service import OPEN, WEB, Service
from .site import in_file, rows_in
from .ways import Ways

KEYS = ("a", "b", "c")
_TICK = 0.1
_PRUNED = 6.0  # seconds after which an inbox has removed old marks for the first time


class _Abandoned(Exception):
    """The case cannot go on. The ledger has the reason."""


class Scenario:
    """`patience`: seconds without progress until a wait fails. It is counted in sleeps, so load stretches it."""

    def __init__(self, case, site, proxies, levers, ledger, patience):
        self.case, self.site, self.ledger, self._patience = case, site, ledger, patience
        self._history = HalfBrokenHistory(self, proxies, levers)
        self.stack, self._numbers = AsyncExitStack(), itertools.count(1)
        self._operator = self._web = self._other = self.late = None
        self.replicas, self._sql, self._asked, self._effects = [], {}, 0.0, set()

    async def run(self):
        # The timeout ends a call that never returns. Each look at the health renews it.
        async with asyncio.timeout(10 * self._patience) as self._timeout, self.stack:
            try:
                await self._begin()
                await self._traffic()
                await self._finish()
            except _Abandoned:
                await self._read_effects()
            finally:
                self.release()

    # -- waiting

    async def reaches(self, condition, tick=_TICK, patience=1):
        idle, progress = 0.0, None
        while idle < patience * self._patience:
            if self.ledger.of("crashed"):
                raise _Abandoned
            if time.monotonic() - self._asked > 1:
                await self.health()
            result = condition()
            if await result if inspect.isawaitable(result) else result:
                return True
            await asyncio.sleep(tick)
            before, progress = progress, len({(one.group, one.items) for one in self.ledger.of("handled")})
            idle = idle + tick if progress == before else 0.0
        return False

    async def until(self, what, condition, tick=_TICK, patience=1):
        if not await self.reaches(condition, tick, patience):
            self.ledger.note("stuck", text=f"waiting for {what}")
            raise _Abandoned

    # -- observing

    async def health(self):
        """Ask all replicas, and return the roles of those that are not ready."""
        red = set()
        for replica in self.replicas:
            try:
                status, text = await asyncio.to_thread(replica.ask)
            except Exception as error:
                status, text = 500, repr(error)
            self.ledger.note("health", group=replica.role, replica=replica.name, count=status, text=text)
            if status == 503:
                red.add(replica.role)
        self.ledger.note("asked")
        for group in set(oracle.groups_of(self.case)) - {replica.role for replica in self.replicas}:
            if oracle.is_overdue(self.case, self.ledger, group):  # no process is there that could tell
                self.ledger.note("status", group=group, text="; ".join(await self._history.status()))
        self._asked = time.monotonic()
        self._timeout.reschedule(asyncio.get_running_loop().time() + 10 * self._patience)
        return red

    async def _look(self):
        """Open the dashboard, which then keeps reading the brokers."""
        for path in ("/", "/service", "/brokers") if self._operator else ():
            if (page := await self._operator.get(path)).status_code != 200:
                self.ledger.note("crashed", text=f"the dashboard's page {path} has the status {page.status_code}")

    async def green(self):
        return not await self.health()

    async def red(self):
        return MAIN_GROUP in await self.health()

    def missing(self, group=MAIN_GROUP, kind="handled"):
        return oracle.missing(self.case, self.ledger, group, kind)

    async def only_failures_wait(self):
        if self._awaits_dead_letters():
            await self.read_dead_letters()
        return {item.key for item in self.missing()} <= oracle.held_by_failures(self.case, self.ledger)

    async def _read_effects(self):
        if self.case.in_sql:
            query = "select place, item from effect order by place"
            if self.case.in_sqlite:
                with in_file(self.site) as db:
                    rows = db.execute(query).fetchall()
            elif self.case.in_mysql:
                rows = await asyncio.to_thread(self.site.mysql.sql, query)
            else:
                rows = await self._sql["db" if self.case.transaction == "store" else "default"].fetch(query)
            for place, item in rows:
                if (place, item) not in self._effects:  # a standby uses places again
                    self._effects.add((place, item))
                    self.ledger.note("effect", msgspec.json.decode(item, type=Item))

    async def read_dead_letters(self):
        broker = "db" if self.case.change == "move" else "default"  # there they were made, before the move
        letters = await Administration.of(self.web.app.connection(broker)).dead_letters(f"{self.web.name}.dead")
        known = Counter(entry.items[0] for entry in self.ledger.of("dead"))
        for letter in await letters.list():
            body = msgspec.json.decode(letter.body)
            item = msgspec.convert(body.get("after", body), Item, strict=False)
            known[item] -= 1
            if known[item] < 0 and (item not in self.ledger.by_item("dead") or excuses.is_resent(self.case)):
                self.ledger.note("dead", item)

    async def purge_dead_letters(self):
        await self.read_dead_letters()
        letters = await Administration.of(self.web.app.connection()).dead_letters(f"{self.web.name}.dead")
        await letters.purge()

    def _awaits_dead_letters(self):
        return self.ledger.of("give up") or any(item.act == "stale" for item in self.missing())

    async def _records_are_right(self):
        known = {item: entries[-1].text for item, entries in self.ledger.by_item("record").items()}
        lacking = self.ledger.by_item("lacking")  # their records were read before the failover
        ids = {item: entries for item, entries in self.ledger.by_item("id").items() if item not in lacking}
        jobs = await asyncio.gather(*(self.web.jobs.get(entries[0].text) for entries in ids.values()))
        for item, job in zip(ids, jobs, strict=True):
            if known.get(item) != (state := job.state if job else ""):
                self.ledger.note("record", item, text=state)
        return not any(oracle.records_end_right(self.case, self.ledger))

    async def _done(self):
        if self._awaits_dead_letters():
            await self.read_dead_letters()
        if self.missing():
            return False
        await self._read_effects()
        return not (oracle.has_effects(self.case, MAIN_GROUP) and self.missing(kind="effect"))

    async def all_have_ended(self):
        """Return whether every group has finished what can end, with its effects, records and sets."""
        case, ledger = self.case, self.ledger
        if not await self.only_failures_wait() or any(map(self.missing, oracle.groups_of(case)[1:])):
            return False
        await self._read_effects()
        failing = oracle.held_by_failures(case, ledger) if case.event == "failing" else set()
        if oracle.has_effects(case, MAIN_GROUP) and {item.key for item in self.missing(kind="effect")} - failing:
            return False
        if case.jobs == "none":
            return True
        await self._records_are_right()
        records = ledger.by_item("record")
        merged = {entry.text for entry in ledger.of("merged")}
        sets = [one for one in ledger.of("set") if one.items[0] in ledger.by_item("committed")]
        unended = [item for item, entries in records.items() if entries[-1].text in ("waiting", "running", "retrying")]
        unended += [one.items[0] for one in sets if one.text not in merged]
        return all(item.key in failing for item in unended)

    async def only_dead_letters_are_stored(self):
        """Return whether the queue tables of Postgres have no other messages."""
        waiting = """select count(*) from streamfw.message m join streamfw.consumer c on c.id = m.consumer
            where c.queue not like '%.dead'"""
        return not await self._sql["default"].fetchval(waiting)

    async def _emptied(self):
        if self.ledger.of("give up") or self.case.expiry == "dead":
            await self.read_dead_letters()
        rows = oracle.surplus(self.case, self.ledger, await rows_in(self._sql.values()))
        return not rows.keys() & {"message", "tracked", "own job"}

    async def _no_expired_members(self):
        expired = "select count(*) from streamfw.member where until < now()"
        return not any([await sql.fetchval(expired) for sql in self._sql.values()])

    # -- replicas

    async def start(self, role, name, apart=False, **options):
        """Start an app, with the options of a `Service`. `apart`: in a process of its own."""
        self.ledger.note("starting", group=role, replica=name)
        ways = Ways()
        if self.case.has(*HALF_BROKEN):
            await ways.open(self.site, self.stack)
        if apart:
            replica = await asyncio.to_thread(Process, self.case, self.site, role, name, ways.routes, **options)
        else:
            replica = Replica(Service(self.case, self.site, self.ledger, role, name, **options), ways.routes)
        replica.ways = ways
        self.stack.push_async_callback(replica.close)
        self.replicas.append(replica)
        # A new replication slot waits for the open transactions of all cases.
        await self.until(f"the start of {replica.name}", lambda: replica.started, patience=4)
        return replica

    async def stop(self, replica):
        self.replicas.remove(replica)
        self.ledger.note("stopping", group=replica.role, replica=replica.name)
        replica.stop()
        await self.until(f"the end of {replica.name}", replica.ended)
        self.ledger.note("drained", group=replica.role, replica=replica.name)

    async def kill(self, replica):
        self.replicas.remove(replica)
        self.ledger.note("killed", replica=replica.name)
        replica.kill()
        await self.until(f"the end of {replica.name}", replica.ended)

    async def stop_web(self):
        if self._web:
            await self.stop(self._web)
        self._web = None

    async def connect(self):
        """Open the scenario's own connections, at first and after a failover."""
        for broker, database in self.site.direct.items():
            self._sql[broker] = await database.connect()
            self.stack.push_async_callback(self._sql[broker].close)
        if self._other:
            self.other = Publisher(self._other.service, self.stack)

    async def start_web(self, config):
        """Start the app that only publishes, in place of the former one."""
        await self.stop_web()
        self._web = await self.start(WEB, f"{config}-{WEB}-{len(self.ledger.of('starting', WEB))}", config=config)
        self.web = self._web.service
        self.publisher = Publisher(self.web, self.stack)

    def calls_at_work(self):
        # Before the ends, because a thread may begin a call between the two.
        calls = self.ledger.of("begin", MAIN_GROUP)
        killed = {call.call for call in calls if call.count and not psutil.pid_exists(call.count)}  # child processes
        ends = excuses.ends_of_calls(self.ledger)
        return [call for call in calls if ends[call.call] == math.inf and call.call not in killed]

    def release(self):
        """Let the handlers of all items up to now end."""
        self.ledger.note("released", count=next(self._numbers))

    async def _take_the_pulse(self):
        """Note when this machine stalls, which may let a scaled timer expire."""
        while True:
            before = time.monotonic()
            await asyncio.sleep(_TICK)
            if (late := time.monotonic() - before - _TICK) > _TICK:
                self.ledger.note("stalled", count=round(late * 1000))

    # -- steps

    async def _begin(self):
        case = self.case
        self.stack.callback(asyncio.create_task(self._take_the_pulse()).cancel)
        await self.connect()
        await self._history.begin()
        if case.neighbours == "group" and case.change != "move":
            self.late = (await self.start(LATE, LATE)).service
            await self.late.app.pause(self.late.handler)
        elif case.has_other_app:
            self._other = await self.start(OTHER_GROUP, OTHER_GROUP)
            self.other = Publisher(self._other.service, self.stack)
        await self.start_web(OLD)
        if case.layers == "tracing":
            watched = Service(case, self.site, self.ledger, MAIN_GROUP, "dashboard").app
            self._operator = await self.stack.enter_async_context(visiting(watched, interval=2.0))
        await self._look()

    def items(self, keys=KEYS, act=""):
        return [Item(key, next(self._numbers), act=act) for key in keys]

    async def wave(self, keys=KEYS, act=""):
        items = self.items(keys, act)
        await self.publisher.publish(*items)
        if self.case.has_other_app:
            await self.other.publish(*(Item(item.key, item.number, OTHER_GROUP) for item in items))
        return items

    async def _traffic(self):
        case, began = self.case, time.monotonic()
        copies = case.inbox != "none" and case.publisher in ("plain", "delayed", "handler")
        copies = copies and case.jobs != "sets"  # a member of another set has another id, and is no copy
        first = await self.wave(["a"], "twice")
        if copies:
            await self.publisher.publish(first[0])
        first += await self.wave(["b", "c"])
        await self.until("the first messages", self._done)
        if case.event == "failing":
            await self.wave([BAD])
            await self.until("the first failure", lambda: self.ledger.of("failed"))
            await self.wave([BAD])
        if case.expiry != "none" and case.publisher not in ("foreign", "sqs"):
            await self.publisher.publish(*self.items(["stale"], "stale"))
            if case.publisher not in ("unique", "replace"):  # these would stand in for each other
                await self.wave(["stale"])
            await self.until("the key of an expired message", self.only_failures_wait)
        if case.jobs == "cancel":
            await self._cancel()
        await self._commits()
        await self._history.run()
        if oracle.can_saturate(case):
            await self._saturate()
        if copies:
            if case.neighbours == "app":
                await asyncio.sleep(began + _PRUNED - time.monotonic())
            await self.publisher.publish(first[1])
        await self.wave()

    async def _cancel(self):
        ledger, (item,) = self.ledger, self.items(["cancelled"], "cancel")

        def interrupted():
            call = ledger.by_item("begin", MAIN_GROUP)[item][-1]
            killed = self.case.children != "none" and not psutil.pid_exists(call.count)
            return killed or any(end.call == call.call for end in ledger.of("end"))

        await self.publisher.publish(item)
        await self.until("the job that will be cancelled", lambda: item in ledger.by_item("begin", MAIN_GROUP))
        id = ledger.by_item("id")[item][0].text
        await self.until("its cancellation", lambda: self.web.jobs.cancel(id))
        ledger.note("cancelled", item)
        await self.until("the end of the cancelled handler", interrupted)
        await self.wave(["cancelled"])

    async def _commits(self):
        commits, publisher = self.case.commits, self.publisher
        beside = Publisher(self.web, self.stack, direct=True)

        async def other_traffic():
            await self.wave(["c"])
            for _ in range(3):
                await beside.publish(*self.items(["beside"]))
                await self.until("the traffic beside an open transaction", self.only_failures_wait)
                await asyncio.sleep(OPEN / 3)

        if commits == "slow":
            await publisher.publish(*self.items(["a", "b"], commits), meanwhile=other_traffic)
        elif commits != "quick":
            if publisher.has_transactions:
                await publisher.publish(*self.items(), end=commits)
            await self.wave(["a", "b"], commits)
        await self.wave()
        if commits == "slow":
            await beside.publish(*self.items(["beside"]))

    async def _saturate(self):
        """Hold handlers of new keys until as many run as the limit allows. The history may have leaked permits."""
        ledger, held = self.ledger, []

        def running():
            return len([call for call in self.calls_at_work() if set(call.items) & set(held)])

        async def full_or_time_for_another():
            if running() < RUNNING and len(held) < 12 and (running() == len(held) or next(ticks) % 5 == 4):
                held.extend(await self.wave([f"full{len(held)}"], "fill"))
            return running() >= RUNNING

        ticks = itertools.count()
        await self.reaches(full_or_time_for_another)
        ledger.note("saturated", *held)
        self.release()

    async def give_up(self):
        """Make the failing key fail for good, and wait for all messages."""
        if self.case.event == "failing" and not self.ledger.of("give up"):
            await self.reaches(self.only_failures_wait)
            self.ledger.note("give up", *self.missing())
        await self.until("all messages", self._done, 0.5 if self.case.event == "failing" else _TICK)

    async def _resumes_late_group(self):
        """On a busy machine, the short timeouts of a case can end a resume. The subscriber then stays paused."""
        try:
            await self.late.app.resume(self.late.handler)
        except BrokerUnavailable:
            return False
        return True

    async def _finish(self):
        case, ledger = self.case, self.ledger
        await self.give_up()
        if self.late:
            await self.until("the late group's resume", self._resumes_late_group)
        await self.until("the neighbours", lambda: not any(map(self.missing, oracle.groups_of(case))))
        if case.jobs != "none":
            await self.reaches(self._records_are_right, 0.3)
            await self.reaches(lambda: not any(oracle.sets_end_once(case, ledger)))
        await self.reaches(self._emptied, 0.3)
        for killed in ledger.of("killed"):  # its rows stay for its lease
            await asyncio.sleep(killed.time + term_of(SHORT) - time.monotonic())
            await self.reaches(self._no_expired_members, 0.3)
        await self.reaches(self.green, 0.5)
        await self._look()
        ledger.note("finished")
        if ledger.of("give up"):  # a unique message for which another has stood in may still be failing
            for replica in [one for one in self.replicas if one.role == MAIN_GROUP]:
                await self.stop(replica)
            await self.read_dead_letters()
        replicas, self.replicas = self.replicas, []
        for replica in replicas:
            replica.stop()
        await self.until("the last drain", lambda: all(replica.ended() for replica in replicas))
        await self._read_effects()
        for table, count in (await rows_in(self._sql.values())).items():
            ledger.note("rows", text=table, count=count)
