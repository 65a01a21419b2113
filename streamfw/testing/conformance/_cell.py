"""A *cell* is one test on one broker, without or with an order: its processes, a client, and their ledger."""

from __future__ import annotations

import asyncio
import inspect
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import fields
from functools import cached_property
from itertools import count
from typing import Any, ClassVar, TypeAlias

import msgspec
import pytest

from streamfw.app import App
from streamfw.broker import Broker, Capabilities, DeadLetters, Delivery, Subscription
from streamfw.contracts.administration import Administration, Retrying
from streamfw.errors import PublishError, Unsupported
from streamfw.message import Message
from streamfw.observe.promises import PROMISES, exceptions_of

from ._kit import HANDS, Member
from ._ledger import MAIN, Entry, Item, Ledger
from ._processes import Launcher, Process
from ._service import Plan, Site

Letters: TypeAlias = dict[Item, Message | Delivery]


class Task:
    """Stands in for a process, on a broker that only one process can reach."""

    def __init__(self, plan: Plan) -> None:
        self.name = plan.name
        self._stop = asyncio.Event()
        self._task = asyncio.create_task(plan.serve(self._stop))

    def alive(self) -> bool:
        return not self._task.done()

    def terminate(self) -> None:
        self._stop.set()

    kill = terminate


Replica: TypeAlias = Process | Task


def split_options(kind: type[Plan], ordered_by: str | None, given: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a plan. Options that its class lacks go to the subscriber."""
    names = {option.name for option in fields(kind)}
    own = {name: value for name, value in given.items() if name in names}
    others = {name: value for name, value in given.items() if name not in names}
    return {**own, "options": {"ordered_by": ordered_by, **others}}


def subscription_of(plan: Plan) -> tuple[Broker, Subscription]:
    """Build the app of a plan. Return its broker, and the subscription of its last group."""
    built = plan.service().app.build()
    *_, subscriber = (one for one in built.subscribers if not one.internal)
    return built.brokers["default"], subscriber.subscription


async def _result_of(condition: Callable[[], object]) -> object:
    result = condition()
    return await result if inspect.isawaitable(result) else result


class Cell(ABC):
    """`patience`: seconds without progress until a wait fails. `takeover` is added once a process has died."""

    proves_exceptions: ClassVar[bool] = False
    """A test of an excepted promise shows that the exception is real. Otherwise it does not apply."""
    published_by_app = True
    """False if the messages are changes of a table, which have no headers and no other names."""
    requeues = True
    """False if dead letters cannot return to the source."""
    claims_together = False
    """True if the messages of a claim stay locked until the last of them ends."""
    may_have_long_lease = False
    """True if the suite may be older than the tests that wait for leases."""

    def __init__(self, site: Site, ordered: bool, launch: Launcher, patience: float, takeover: float = 0.0) -> None:
        self.site = site
        self.ordered = ordered
        self.name_of_source = site.name
        self.judged_with: dict[str, Any] = {"attempts": 3}
        self.ledger = Ledger(site.directory / "ledger")
        self._launch = launch
        self._patience = patience
        self._takeover = takeover
        self._members: list[Replica] = []
        self._numbers = count(1)
        self._letter_reader: Member | None = None
        self._read_letters: list[Delivery] = []

    @abstractmethod
    def plan(self, **options: Any) -> Plan:
        """Return the plan of a process, with these options of a plan or a subscriber."""

    @cached_property
    def client(self) -> App:
        return self.plan(groups=()).service().app

    @cached_property
    def broker(self) -> Broker:
        return subscription_of(self.plan())[0]

    @cached_property
    def capabilities(self) -> Capabilities:
        return self.broker.capabilities_of(subscription_of(self.plan())[1])

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        try:
            async with self.client.running():
                try:
                    yield
                finally:
                    if self._letter_reader is not None:
                        await self._letter_reader.close()
        finally:
            await self.close()
            if (log := self.site.directory / "log").exists():
                text = await asyncio.to_thread(log.read_text)
                print(f"{self.site.directory} has the ledger and the log:\n{text[-3000:]}")

    # -- processes

    def launch(self, **options: Any) -> Replica:
        return self.launch_plan(self.plan(**options))

    def launch_plan(self, plan: Plan) -> Replica:
        plan.name = f"member{len(self._members) + 1}"
        self._members.append(Task(plan) if self.broker.process_local else self._launch(plan))
        return self._members[-1]

    async def start(self, **options: Any) -> Replica:
        member = self.launch(**options)
        # A server may let a start wait for the transactions of other tests.
        await self.until(f"{member.name} has started", lambda: self.noted("started", member), patience=4)
        return member

    async def stop(self, *members: Replica) -> None:
        """Drain these processes, or all that are alive."""
        chosen = members or self._running()
        for member in chosen:
            member.terminate()
        await self.until("the drain has ended", lambda: all(self.noted("stopped", member) for member in chosen))

    async def kill(self, member: Replica) -> None:
        member.kill()
        await self.until(f"{member.name} is dead", lambda: not member.alive())

    async def register(self, **options: Any) -> None:
        """Make the group exist, without leaving a process."""
        await self.stop(await self.start(**options))

    def open_gate(self) -> None:
        """Let held handlers return, and disarm deadly messages."""
        (self.site.directory / "open").touch()

    async def close(self) -> None:
        self.open_gate()
        for member in self._members:
            member.kill()
        while any(member.alive() for member in self._members):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        self.ledger.close()

    def _running(self) -> list[Replica]:
        return [one for one in self._members if one.alive() and not self.noted("stopped", one)]

    def noted(self, kind: str, member: Replica) -> bool:
        return any(entry.replica == member.name for entry in self.ledger.of(kind))

    # -- messages

    def item(self, key: str, act: str = "") -> Item:
        return Item(key, next(self._numbers), act=act)

    def items(self, count: int, key: str = "key{}", act: str = "") -> list[Item]:
        """Return items whose keys differ, unless `key` lacks the braces."""
        return [self.item(key.format(number), act) for number in range(count)]

    async def publish(self, *items: Item, **options: Any) -> tuple[Item, ...]:
        name = options.pop("name", self.site.name)
        for answer in await self.client.publish_many(name, items, key_of=lambda one: one.key, **options):
            if isinstance(answer, PublishError):
                raise answer
        return items

    async def dead_letters(self) -> DeadLetters | None:
        """Return the dead letters, if the broker can list them."""
        try:
            return await Administration.of(self.client.connection()).dead_letters(f"{self.name_of_source}.dead")
        except Unsupported:
            return None

    async def letters(self) -> Letters:
        """Return the dead letters by their items."""
        if (stored := await self.dead_letters()) is not None:
            return {self.item_of(letter.body): letter for letter in await stored.list()}
        if self._letter_reader is None:
            connection = self.client.connection()
            source = await connection.open(Subscription(f"{self.name_of_source}.dead", workers=HANDS))
            self._letter_reader = Member(connection, source, self._patience)
        new = await self._letter_reader.take_all(0.1)
        await self._letter_reader.acknowledge(new)
        self._read_letters += new
        return {self.item_of(letter.body): letter for letter in self._read_letters}

    def item_of(self, body: bytes) -> Item:
        return msgspec.json.decode(body, type=Item)

    # -- what has happened

    def begins(self, item: Item, group: str = MAIN) -> list[Entry]:
        return [entry for entry in self.ledger.of("begin", group) if item in entry.items]

    def attempts(self, item: Item) -> list[int]:
        return [entry.count for entry in self.begins(item)]

    def handled(self, group: str = MAIN) -> Counter[Item]:
        """Return how often each item was handled, in the order of the first times."""
        return Counter(entry.items[0] for entry in self.ledger.of("handled", group))

    def has_handled(self, items: Iterable[Item], group: str = MAIN) -> bool:
        return self.handled(group).keys() >= set(items)

    async def have_ended(self, items: Iterable[Item]) -> bool:
        """Return whether each of them was handled, or is a dead letter."""
        return set(items) <= {*self.handled(), *await self.letters()}

    def states(self) -> dict[str, bool]:
        """Return whether each running process is healthy, by its state and reason."""
        latest = {entry.replica: entry for entry in self.ledger.of("health")}
        return {latest[one.name].text: bool(latest[one.name].count) for one in self._running() if one.name in latest}

    def is_in(self, state: str, *words: str, ok: bool = True) -> bool:
        """Return whether a process is in this state, with these words in its reason."""
        texts = [text for text, healthy in self.states().items() if healthy == ok and text.startswith(f"{state}:")]
        return any(all(word in text for word in words) for text in texts)

    async def stored_errors(self) -> list[str]:
        """Return the last errors of the retries that the broker lists."""
        connection: object = self.client.connection()
        if not isinstance(connection, Retrying):
            return []
        return [retry.error for retry in await connection.retries(subscription_of(self.plan())[1])]

    # -- waiting

    async def until(self, what: str, condition: Callable[[], object], tick: float = 0.03, patience: int = 1) -> None:
        """Wait for a condition. Only sleeps without a newly begun or handled item use the patience, so load stretches
        it."""
        idle = 0.0
        progress = 0
        while not await _result_of(condition):
            assert not self.ledger.of("crashed"), self.ledger.of("crashed")[0].text
            if idle > patience * self._patience:
                self._wait_for_takeover(what, idle - patience * self._patience)
            await asyncio.sleep(tick)
            before = progress
            progress = len(self.handled()) + len(self.ledger.by_item("begin"))
            idle = idle + tick if progress == before else 0.0

    def _wait_for_takeover(self, what: str, overdue: float) -> None:
        """Fail, unless the messages of a dead process may still come."""
        why = f"waiting until {what}; {len(self.handled())} handled, states: {self.states()}"
        if self._takeover and any(not one.alive() and not self.noted("stopped", one) for one in self._members):
            if overdue < self._takeover:
                return
            why += f". A process has died. If its messages may take over {self._takeover:g} s, raise `takeover`"
        pytest.fail(why)

    async def until_handled(self, items: Iterable[Item], group: str = MAIN) -> None:
        wanted = set(items)
        await self.until(f"{len(wanted)} messages are handled in {group}", lambda: self.has_handled(wanted, group))

    async def until_state(self, state: str, *words: str, ok: bool = True) -> None:
        await self.until(f"a process is {state} with {words}, {ok=}", lambda: self.is_in(state, *words, ok=ok))

    async def until_all_work(self) -> None:
        """Wait until each process has its share of the keys or partitions, which takes some time after a start."""
        for _ in range(int(4 * self._patience)):
            await self.until_handled(await self.publish(*self.items(12)))
            if len({entry.replica for entry in self.ledger.of("begin")}) == len(self._members):
                return
            await asyncio.sleep(0.25)
        pytest.fail("a process gets no messages")

    async def until_ended(self, item: Item, times: int = 1) -> None:
        await self.until(
            f"delivery {times} of {item} has ended", lambda: len(self.ledger.by_item("end").get(item, ())) >= times
        )

    async def until_dead(self, *items: Item) -> Letters:
        async def dead() -> bool:
            return (await self.letters()).keys() >= set(items)

        await self.until(f"{items} are dead letters", dead, tick=0.3)
        return await self.letters()

    async def fence(self) -> None:
        """Send new keys through the group. Messages that were due before them have then been fetched."""
        await self.until_handled(await self.publish(*self.items(6, f"fence{next(self._numbers)}-{{}}")))

    async def stay_quiet(self) -> None:
        """Leave time for what must not happen. A slow machine only weakens such a check."""
        await asyncio.sleep(1.5)

    # -- judging

    def exception_to(self, promise: str) -> str | None:
        """Return why the broker does not keep this promise with the options in `judged_with`, or None."""
        assert promise in PROMISES
        return exceptions_of(*subscription_of(self.plan(**self.judged_with))).get(promise)

    def keeps(self, promise: str) -> bool:
        return self.exception_to(promise) is None

    def needs(self, promise: str) -> None:
        """End a test that does not apply, because the broker has an exception to this promise."""
        if (reason := self.exception_to(promise)) is not None:
            pytest.skip(f"the broker has an exception to {promise!r}: {reason}")

    def judge(self, promise: str, kept: object, evidence: object = "") -> None:
        if self.keeps(promise):
            assert kept, f"the promise {promise!r} is broken: {evidence}"
        elif self.proves_exceptions:
            assert not kept, f"the exception to {promise!r} is not real: {evidence}"
        else:
            self.needs(promise)

    async def judge_soon(self, promise: str, what: str, condition: Callable[[], object]) -> None:
        """The condition comes true, unless there is an exception."""
        if self.keeps(promise):
            await self.until(f"{what}, as {promise!r} promises", condition, tick=0.1)
        else:
            await self.stay_quiet()
            self.judge(promise, await _result_of(condition), what)

    def refuses(self, feature: str, **options: Any) -> bool:
        """Return whether the build refuses these options. A subclass may know for which features it must."""
        try:
            self.plan(**options).service().app.build()
        except ExceptionGroup:
            return True
        return False

    def requires(self, feature: str, **options: Any) -> None:
        """End a test that does not apply, because the build refuses these options."""
        if self.refuses(feature, **options):
            pytest.skip(f"the build refuses {feature} on this broker")

    def assert_order(self, items: Iterable[Item]) -> None:
        """With an order, no item begins before the earlier ones of its key were handled."""
        begun = self.ledger.by_item("begin", MAIN)
        handled = self.ledger.by_item("handled", MAIN)
        latest: dict[str, Item] = {}
        for item in items if self.ordered else ():
            if before := latest.get(item.key):
                assert handled[before][0].place < begun[item][0].place, f"{item} has overtaken {before}"
            latest[item.key] = item
