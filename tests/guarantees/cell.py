"""One cell: its members, a client that publishes, and what the ledger says."""

import asyncio
import inspect
import os
import re
from collections import Counter
from dataclasses import fields
from itertools import count
from pathlib import Path

import asyncpg
import msgspec
import pytest

from streamfw.contracts.administration import Retrying
from streamfw.errors import PublishError
from streamfw.observe.promises import PROMISES, Facts, exceptions
from tests.combinations.ledger import MAIN, Item, Ledger
from tests.helpers import PATIENCE

from .forks import Process
from .forms import FORMS, REFUSED, Site
from .service import BESIDE, Plan, Service, serve

_PATIENCE = float(os.environ.get("TEST_PATIENCE", PATIENCE))
FIGURE = "seconds until free processes have the waiting work"
_UPSERT = "insert into item values ($1, $2, $3) on conflict (key) do update set number = $2, act = $3"
_URLS = {
    "memory": "memory://",
    "sqlite": "sqlite:////nowhere/queues.db",
    "rabbit": "amqp://127.0.0.1:1",
    "mysql": "mysql://user@127.0.0.1:1/unused",
}


def refusal(name, feature):
    """Return words of the error with which build() refuses a feature in this cell, or None."""
    return next((words for cells, words in REFUSED[feature] if re.fullmatch(cells, name)), None)


ALL = [f"{form}-{order}" for form in FORMS for order in ("none", "key")]
CELLS = [name for name in ALL if not refusal(name, "order")]
MORTAL = [name for name in CELLS if not name.startswith("memory")]  # their messages outlive a process
ORDERED = [name for name in CELLS if name.endswith("-key")]
SLICE = set()


def cells(in_slice, among=CELLS):
    """Run a test in these cells. `make test` runs those that `in_slice` names, in one worker with one fork server."""
    chosen, lane = set(in_slice.split()), pytest.mark.xdist_group("guarantees")
    assert chosen <= set(among), chosen
    SLICE.update(chosen)
    params = [pytest.param(name, marks=lane if name in chosen else pytest.mark.soak) for name in among]
    return pytest.mark.parametrize("cell_name", params)


def plan_of(name, site=None, /, **given):
    """Return the plan of a member. Options that `Plan` lacks go to the subscriber. Without a site, it only builds."""
    form, _, order = name.partition("-")
    server = FORMS[form].server
    site = site or Site("orders", Path("/nowhere"), _URLS.get(server, f"{server}://127.0.0.1:1"))
    own = {option.name: given.pop(option.name) for option in fields(Plan) if option.name in given}
    return Plan(form, site, options={"ordered_by": None if order == "none" else order, **given}, **own)


def assert_refused(app, *words):
    with pytest.raises(ExceptionGroup) as refused:
        app.build()
    for part in words:
        assert any(part in str(error) for error in refused.value.exceptions), refused.value.exceptions


def facts_of(plan):
    built = Service(plan, None).app.build()
    *_, subscriber = (one for one in built.subscribers if not one.internal)
    return Facts(built.brokers["default"].url, subscriber.subscription, subscriber.capabilities)


async def _result_of(condition):
    result = condition()
    return await result if inspect.isawaitable(result) else result


class Task:
    """A member on the memory broker, which only one process can reach."""

    def __init__(self, plan):
        self.name, self._stop = plan.name, asyncio.Event()
        self._task = asyncio.create_task(serve(plan, self._stop))

    def alive(self):
        return not self._task.done()

    def terminate(self):
        self._stop.set()

    kill = terminate


class Cell:
    def __init__(self, name, site, fork):
        self.name, self.site, self._fork = name, site, fork
        self.form, self.ordered = name.partition("-")[0], name.endswith("-key")
        self.name_of_source = "item" if self.form == "postgres_wal" else site.name
        self.client = Service(plan_of(name, site, groups=(), beside="sqlite"), None).app
        self.judged_with = {"attempts": 3}
        self._members, self._numbers = [], count(1)
        self.ledger = Ledger(site.directory / "ledger")

    # -- members

    def launch(self, **options):
        plan = plan_of(self.name, self.site, name=f"member{len(self._members) + 1}", **options)
        self._members.append(Task(plan) if self.form == "memory" else Process(plan, self._fork))
        return self._members[-1]

    async def start(self, **options):
        member = self.launch(**options)
        # A new replication slot waits for the open transactions of all cells.
        await self.until(f"{member.name} has started", lambda: self._noted("started", member), patience=4)
        return member

    async def stop(self, *members):
        """Drain these members, or all that are alive."""
        members = members or self._running()
        for member in members:
            member.terminate()
        await self.until("the drain has ended", lambda: all(self._noted("stopped", member) for member in members))

    async def kill(self, member):
        member.kill()
        await self.until(f"{member.name} is dead", lambda: not member.alive())

    async def register(self, **options):
        """Make the group exist, without leaving a member."""
        await self.stop(await self.start(**options))

    def open_gate(self):
        """Let held handlers return, and disarm deadly messages."""
        (self.site.directory / "open").touch()

    async def close(self):
        self.open_gate()
        for member in self._members:
            member.kill()
        while any(member.alive() for member in self._members):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        self.ledger.close()

    def _running(self):
        return [one for one in self._members if one.alive() and not self._noted("stopped", one)]

    def _noted(self, kind, member):
        return any(entry.replica == member.name for entry in self.ledger.of(kind))

    # -- messages

    def item(self, key, act=""):
        return Item(key, next(self._numbers), act=act)

    def items(self, count, key="key{}", act=""):
        """Return items whose keys differ, unless `key` lacks the braces."""
        return [self.item(key.format(number), act) for number in range(count)]

    async def publish(self, *items, beside=False, **options):
        if self.form == "postgres_wal" and not beside:
            sql = await asyncpg.connect(self.site.url)
            await sql.executemany(_UPSERT, [(item.key, item.number, item.act) for item in items])
            await sql.close()
            return items
        name, broker = (BESIDE, BESIDE) if beside else (self.site.name, "default")
        for answer in await self.client.publish_many(name, items, key_of=lambda one: one.key, broker=broker, **options):
            if isinstance(answer, PublishError):
                raise answer
        return items

    async def letters(self, beside=False):
        """Return the dead letters by their items."""
        name = BESIDE if beside else self.name_of_source
        stored = await self.client.connection(BESIDE if beside else "default").dead_letters(f"{name}.dead")
        found = {}
        for letter in await stored.list():
            body = msgspec.json.decode(letter.body)
            row = body.get("after", body)
            found[Item(row["key"], int(row["number"]), act=row["act"])] = letter
        return found

    # -- what has happened

    def begins(self, item, group=MAIN):
        return self.ledger.by_item("begin", group).get(item, [])

    def attempts(self, item):
        return [entry.count for entry in self.begins(item)]

    def handled(self, group=MAIN):
        """Return how often each item was handled, in the order of the first times."""
        return Counter(entry.items[0] for entry in self.ledger.of("handled", group))

    def has_handled(self, items, group=MAIN):
        return self.handled(group).keys() >= set(items)

    def results(self):
        """Return the numbers that handlers have published, as they arrived."""
        return [entry.count for entry in self.ledger.of("result")]

    def states(self):
        """Return whether each running member is healthy, by its state and reason."""
        latest = {entry.replica: entry for entry in self.ledger.of("health")}
        return {latest[one.name].text: bool(latest[one.name].count) for one in self._running() if one.name in latest}

    def is_in(self, state, *words, ok=True):
        """Return whether a member is in this state, with these words in its reason."""
        texts = [text for text, healthy in self.states().items() if healthy == ok and text.startswith(f"{state}:")]
        return any(all(word in text for word in words) for text in texts)

    async def stored_errors(self):
        """Return the last errors of the retries that the broker lists."""
        if not isinstance(connection := self.client.connection(), Retrying):
            return []
        subscriber = Service(plan_of(self.name, self.site), None).app.build().subscribers[0]
        return [retry.error for retry in await connection.retries(subscriber.subscription)]

    # -- waiting

    async def until(self, what, condition, tick=0.03, patience=1):
        """Wait for a condition. Only sleeps without a newly handled item use the patience, so load stretches it."""
        idle, progress = 0.0, 0
        while not await _result_of(condition):
            assert not self.ledger.of("crashed"), self.ledger.of("crashed")[0].text
            assert idle < patience * _PATIENCE, f"waiting until {what}; {progress} handled, states: {self.states()}"
            await asyncio.sleep(tick)
            before, progress = progress, len(self.handled())
            idle = idle + tick if progress == before else 0.0

    async def until_handled(self, items, group=MAIN):
        await self.until(f"{len(items)} messages are handled in {group}", lambda: self.has_handled(items, group))

    async def until_state(self, state, *words, ok=True):
        await self.until(f"a member is {state} with {words}, {ok=}", lambda: self.is_in(state, *words, ok=ok))

    async def until_all_work(self):
        """Wait until each member has its share of the keys or partitions, which takes some time after a start."""

        async def all_have_worked():
            await self.until_handled(await self.publish(*self.items(12)))
            return len({entry.replica for entry in self.ledger.of("begin")}) == len(self._members)

        for _ in range(int(4 * _PATIENCE)):
            if await all_have_worked():
                return
            await asyncio.sleep(0.25)
        pytest.fail("a member gets no messages")

    async def until_ended(self, item, times=1):
        await self.until(
            f"delivery {times} of {item} has ended", lambda: len(self.ledger.by_item("end").get(item, ())) >= times
        )

    async def until_dead(self, *items):
        async def dead():
            return (await self.letters()).keys() >= set(items)

        await self.until(f"{items} are dead letters", dead, tick=0.3)
        return await self.letters()

    async def fence(self):
        """Send new keys through the group. Messages that were due before them have then been fetched."""
        await self.until_handled(await self.publish(*self.items(6, f"fence{next(self._numbers)}-{{}}")))

    async def stay_quiet(self):
        """Leave time for what must not happen. A slow machine only weakens such a check."""
        await asyncio.sleep(1.5)

    # -- judging

    def keeps(self, promise):
        """Return whether the list of exceptions lets this promise stand here, with the options in `judged_with`."""
        assert promise in PROMISES
        return promise not in exceptions(facts_of(plan_of(self.name, self.site, **self.judged_with)))

    def judge(self, promise, kept, evidence=""):
        if self.keeps(promise):
            assert kept, f"the promise {promise!r} is broken: {evidence}"
        else:
            assert not kept, f"the exception to {promise!r} is not real: {evidence}"

    async def judge_soon(self, promise, what, condition):
        """The condition comes true, unless there is an exception."""
        if self.keeps(promise):
            await self.until(what, condition, tick=0.1)
        else:
            await self.stay_quiet()
            self.judge(promise, await _result_of(condition), what)

    def refuses(self, feature, **options):
        """Return whether build() must refuse the feature here, and assert that it does."""
        if words := refusal(self.name, feature):
            assert_refused(Service(plan_of(self.name, self.site, **options), None).app, words)
        return bool(words)

    def assert_order(self, items):
        """With an order, no item begins before the earlier ones of its key were handled."""
        begun, handled, latest = self.ledger.by_item("begin", MAIN), self.ledger.by_item("handled", MAIN), {}
        for item in items if self.ordered else ():
            if before := latest.get(item.key):
                assert handled[before][0].place < begun[item][0].place, f"{item} has overtaken {before}"
            latest[item.key] = item
