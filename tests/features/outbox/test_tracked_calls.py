"""Both sides of `Tracked` without an app, on a store and a broker that fail."""

import asyncio
import json
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import DEFAULT, AsyncMock, Mock

import pytest

from streamfw.broker import Subscription
from streamfw.component import ComponentUse
from streamfw.contracts.store.marks import MarkStore
from streamfw.contracts.store.tracked import TRACKED
from streamfw.errors import BrokerRefused, OutcomeUnknown, Rejected
from streamfw.inbox.after_verdict import with_steps_after_verdict
from streamfw.memory import MemoryBroker
from streamfw.memory.tracked import MemoryTrackedMessages
from streamfw.message import SEND_HEADER, STAMP_HEADER, Unique
from streamfw.outbox import Tracked
from streamfw.outbox.outbox import row_of
from streamfw.outcome import ACK, DeadLetter, Retry
from streamfw.outcome.call_result import messages_of
from streamfw.unit_of_work import CURRENT_STEPS, CURRENT_UNIT, Steps
from tests.features.inbox.rig import deferral, given, new_marks, sent, spied, using
from tests.virtual_time import elapsed, in_virtual_time, now

from .rig import AWAY, FULL, OUTAGE, UNHEARD, ids, outgoing, running

REFUSED = BrokerRefused("no right")
orders = pytest.mark.parametrize("ordered_by", [None, "key"])


def tracked_send(text, age=0):
    return sent(text, {TRACKED: "receipt"}, timestamp=now() - age)


class Process(MarkStore):
    """`sends`: the second of each send and its ids, with ``*`` for a label. `answers`: those of the next sends."""

    def __init__(self, ordered_by=None, **options):
        store = MemoryTrackedMessages(SimpleNamespace(clock=now, tracked={}))
        self.store = spied(store, "add", "add_in", "acknowledge", "overdue")
        self.finished = new_marks()
        self.component = Tracked("db", ["a"], again=19, in_memory=True, **options)
        self.component.attach("shop", ["outbox"], ["db"])
        self.layers = {name: self.component.for_publishes(name) for name in ("db", "default")}
        brokers = {"db": MemoryBroker(), "default": Mock(address=lambda: "kafka://a")}
        assert not list(self.component.check(ComponentUse(brokers=brokers, subscribers=(), publishes=True)))
        self.layer = self.component.for_subscriber(using(subscription=Subscription("a", "", ordered_by=ordered_by)))
        self.untracked = AsyncMock()
        self.sends = []
        self.messages = []
        self.answers = []
        self.handled = []

    def connection(self, name):
        return self if name == "db" else name

    def marks(self):
        return self.finished

    def tracked(self):
        return self.store

    async def forward(self, messages, broker, ordered):
        assert (broker, ordered) == ("default", True)
        self.messages += messages
        self.sends.append(
            (int(elapsed()), " ".join(one.message_id + "*" * (SEND_HEADER in one.headers) for one in messages))
        )
        return [self.answers.pop(0) if self.answers else None for _ in messages]

    @asynccontextmanager
    async def running(self):
        await self.component.begin(self)
        async with running(self.component):
            yield self

    async def publish(self, texts, broker="default", **fields):
        for text in texts.split():
            await self.layers[broker](outgoing(text, **fields), self.untracked)

    async def handler(self, got):
        self.handled += [one.body for one in messages_of(got)]

    def deliver(self, texts, age=0):
        return self.layer(given([tracked_send(text, age) for text in texts.split()]), self.handler)

    async def removed(self):
        """Return the ids that were acknowledged since the last call."""
        await asyncio.sleep(0.01)
        found = "".join(sorted(one for call in self.store.acknowledge.call_args_list for one, _ in call.args[0]))
        self.store.acknowledge.reset_mock()
        return found


@pytest.mark.parametrize(
    ("answers", "sends"),
    [
        ([UNHEARD], [(0, "ak1 aj2"), (5, "ak3"), (20, "ak1* aj2*")]),
        ([None, OUTAGE, OUTAGE], [(0, "ak1 aj2"), (1, "aj2*"), (2, "aj2*"), (5, "ak3"), (19, "ak1* aj2*")]),
        ([FULL, FULL], [(0, "ak1 aj2"), (5, "ak3"), (20, "ak1*"), (20, "aj2*")]),
    ],
)
@in_virtual_time
async def test_the_sends_of_messages_that_nobody_acknowledges(answers, sends):
    async with Process().running() as process:
        process.answers += answers
        await process.publish("ak1 aj2")
        await asyncio.sleep(5)
        before = process.component.progress()
        await process.publish("ak3")
        await asyncio.sleep(16)
        assert process.sends == sends
        assert process.component.progress() != before
        assert process.component.gauges() == {"waiting": 3, "oldest_seconds": pytest.approx(20, abs=1.1)}
    for first, last in zip(process.messages[:2], process.messages[-2:], strict=True):
        assert (last.key, last.headers.get(STAMP_HEADER)) == (first.key, first.headers.get(STAMP_HEADER))
        assert (last.headers.get(TRACKED) != first.headers.get(TRACKED)) == (FULL in answers)


@in_virtual_time
async def test_a_delayed_message_is_repeated_after_its_delay():
    async with Process().running() as process:
        await process.publish("a-1", delay=10)
        await asyncio.sleep(35)
    assert process.sends == [(0, "a-1"), (30, "a-1*")]
    assert [one.delay for one in process.messages] == [10, 0]


@in_virtual_time
async def test_a_sender_that_is_cut_off_keeps_its_order_and_leaves_due_messages_to_others():
    async with Process().running() as process:
        process.answers += [OUTAGE] * 99
        await process.publish("ak1")
        await asyncio.sleep(9.5)
        await process.publish("ak2")
        await asyncio.sleep(20)
        assert process.sends[-1] == (29, "ak1* ak2*")
        assert "outage" in process.component.health().detail
        assert len(await process.component.due_messages()) == 1
        await asyncio.sleep(6)
        assert '["default","shop","kafka://a"]' in await process.component.due_messages()
        process.answers.clear()
        await asyncio.sleep(5)
        assert process.component.health().ok
        assert not await process.component.due_messages()


@pytest.mark.parametrize("limit", ["_MAX_UNSENT_MESSAGES", "_MAX_UNSENT_BYTES"])
@in_virtual_time
async def test_messages_beyond_the_limit_of_memory_wait_until_they_are_due(limit, monkeypatch):
    monkeypatch.setattr(f"streamfw.outbox.tracked.{limit}", 2)
    async with Process().running() as process:
        await process.publish("ak1 ak2 ak3")
        await asyncio.sleep(21)
    assert process.sends == [(0, "ak1 ak2"), (20, "ak1* ak2* ak3*")]


@in_virtual_time
async def test_the_work_of_a_drain_is_sent_and_removed(monkeypatch):
    monkeypatch.setattr("streamfw.outbox.tracked._SEND_BATCH_SIZE", 1)
    monkeypatch.setattr("streamfw.outbox.acknowledger._REMOVAL_BATCH_SIZE", 1)
    async with Process().running() as process:
        await process.publish("ak1 ak2")
    await process.publish("ak3")
    await process.deliver("a b c")
    await process.component.close()
    assert (ids(process.messages), await process.removed()) == ("ak1 ak2 ak3", "abc")


@in_virtual_time
async def test_a_publish_in_the_drain_overtakes_no_unsent_message():
    async with Process().running() as process:
        await asyncio.sleep(1)
        await process.publish("ak1")
        process.component.stopping = True
        await process.publish("ak2")
    assert ids(process.messages) == "ak1 ak2"


@pytest.mark.parametrize(
    ("transaction", "fields", "way"),
    [
        (None, {"using": object()}, "untracked"),
        (None, {"unique": Unique("key")}, "untracked"),
        (None, {"broker": "db", "delay": 1}, "untracked"),
        (None, {"broker": "db"}, "at once"),
        ("default", {}, "untracked"),
        ("outbox", {}, "untracked"),
        ("other", {}, "at once"),
        ("db", {}, "with the commit"),
        ("db", {"at_once": True}, "at once"),
    ],
)
@in_virtual_time
async def test_how_a_publish_is_stored(transaction, fields, way):
    process = Process()
    await process.component.begin(process)
    unit = Mock(belongs_to=lambda connection: connection == process.connection(transaction))
    CURRENT_UNIT.set(unit if transaction else None)
    await process.publish("ak1", **fields)
    ways = {"untracked": process.untracked, "at once": process.store.add, "with the commit": process.store.add_in}
    assert [name for name, mock in ways.items() if mock.called] == [way]
    assert [process.component._takes_in(unit, name) for name in "ab"] == [transaction == "db", False]


@pytest.mark.parametrize(("takes", "expected"), [(4, "ak1"), (5, "ak1*")])
@in_virtual_time
async def test_a_first_send_after_a_slow_commit_has_a_label(takes, expected):
    async with Process().running() as process:
        CURRENT_UNIT.set(Mock(belongs_to=lambda connection: connection is process, loan=None))
        CURRENT_STEPS.set(steps := Steps())
        await process.publish("ak1")
        await asyncio.sleep(takes)
        steps.committed = True
        await steps.run()
    assert process.sends == [(takes, expected)]


@pytest.mark.parametrize(("failure", "raised"), [(AWAY, OutcomeUnknown), (REFUSED, Rejected)])
@in_virtual_time
async def test_a_publish_that_is_not_stored_fails(failure, raised):
    async with Process().running() as process:
        process.store.add.side_effect = failure
        with pytest.raises(raised, match="message ak1 to 'a'"):
            await process.publish("ak1")
    assert not process.sends


@pytest.mark.parametrize("failure", [AWAY, REFUSED])
@pytest.mark.parametrize("method", ["overdue", "add", "acknowledge"])
@in_virtual_time
async def test_an_outage_of_the_store_shows_in_health_and_a_refusal_ends_the_app(method, failure):
    process = Process()
    await process.component.begin(process)
    process.answers = [FULL] if method == "add" else []
    await process.publish("ak1")
    await process.deliver("b")
    getattr(process.store, method).side_effect = failure
    if failure is REFUSED:
        with pytest.raises(BrokerRefused):
            await process.component.run()
        return
    async with running(process.component):
        await asyncio.sleep(2)
        assert "away" in process.component.health().detail
        getattr(process.store, method).side_effect = None
        await process.removed()
        await asyncio.sleep(3)
        assert process.component.health().ok
        assert await process.removed() == {"overdue": "", "add": "ak1", "acknowledge": "b"}[method]


@pytest.mark.parametrize(
    ("stored_as", "expected"),
    [
        ("default", "sent"),
        (["default", "web", "kafka://a,b"], "sent"),
        (["default", "old", "kafka://b"], "sent"),
        (["other", "shop", "kafka://a"], "left"),
        (["default", "web", "kafka://b"], "logged"),
        (["default", "shop", "kafka://b"], "unhealthy"),
    ],
)
@in_virtual_time
async def test_due_messages_of_another_sender(stored_as, expected, caplog):
    async with Process(aliases=["old"]).running() as process:
        name = stored_as if isinstance(stored_as, str) else json.dumps(stored_as)
        await process.store.add("A broker of an earlier release", [outgoing("ak0")], 0)
        await process.store.add(name, [row_of(outgoing("ak1"), "default")], 0)
        await asyncio.sleep(14)
        assert not caplog.text
        await asyncio.sleep(4)
        assert ids(process.messages) == ("ak1" if expected == "sent" else "")
        assert ("no running app" in caplog.text) == (expected in ("logged", "unhealthy"))
        assert process.component.health().ok == (expected != "unhealthy")
        assert not await process.component.due_messages()


@orders
@pytest.mark.parametrize(
    ("sends", "handled", "removed"),
    [("a1", "a1", "a"), ("a2", "", "a"), ("- -", "- -", ""), ("- c1 a2 c2 b2 d1", "- c1 d1", "abcd")],
)
@in_virtual_time
async def test_another_send_of_a_finished_message_does_not_run(ordered_by, sends, handled, removed):
    async with Process(ordered_by).running() as process:
        await process.deliver("a1 b1")
        assert process.finished.add.called == bool(ordered_by)
        assert await process.removed() == "ab"
        assert (process.finished.add.call_count, process.finished.expire.call_count) == (1, 1)
        await process.deliver(sends)
        assert (process.handled[2:], await process.removed()) == (handled.split(), removed)


@pytest.mark.parametrize(("ordered_by", "age", "runs"), [(None, 9, True), (None, 10, False), ("key", 0, False)])
@in_virtual_time
async def test_a_first_send_is_looked_up_if_it_is_old_or_has_an_order(ordered_by, age, runs):
    async with Process(ordered_by).running() as process:
        await process.deliver("a1")
        await process.removed()
        await process.deliver("a", age)
    assert ("a" in process.handled) == runs


@pytest.mark.parametrize("committed", [False, True])
@pytest.mark.parametrize("shared", [False, True])
@in_virtual_time
async def test_a_message_is_finished_only_by_the_commit(shared, committed):
    async with Process().running() as process:
        CURRENT_UNIT.set(Mock(terms=Mock(shared=shared)))
        CURRENT_STEPS.set(steps := Steps())
        await process.deliver("a1 b1")
        await process.deliver("b2")
        assert (("b2" in process.handled), await process.removed()) == (not shared, "")
        steps.committed = committed
        await steps.run()
        process.handled.clear()
        await process.deliver("a3 b3")
    assert process.handled == ([] if committed else ["a3", "b3"])


@in_virtual_time
async def test_a_handler_that_outlives_its_failed_call_ends_nothing():
    async def detach(message):
        tasks.append(asyncio.create_task(process.layer(message, process.handler)))
        return Retry()

    tasks = []
    async with Process().running() as process:
        await with_steps_after_verdict(detach)(tracked_send("a1"))
        assert (await process.removed(), process.handled) == ("", ["a1"])


@pytest.mark.parametrize(("outcome", "handled"), [(ACK, ["a2"]), (DeadLetter("no"), [])])
@in_virtual_time
async def test_a_dead_letter_stops_its_copies_and_a_duplicate_does_not(outcome, handled):
    async with Process().running() as process:
        for text in "-", "a1":
            process.component.message_ended(tracked_send(text), outcome)
        await process.deliver("a2")
        assert (process.handled, set(await process.removed())) == (handled, {"a"})


@in_virtual_time
async def test_each_slow_look_learns_of_the_messages_that_finish_meanwhile():
    async def slowly(*_):
        return await asyncio.sleep(1, ())

    async with Process().running() as process:
        process.finished.known.side_effect = slowly
        looks = asyncio.gather(process.deliver("a1"), process.deliver("a2 b1"), process.deliver("c1"))
        await asyncio.sleep(0.5)
        await process.deliver("a")
        process.component.message_ended(tracked_send("c1"), DeadLetter("no"))
        await looks
    assert sorted(process.handled) == ["a", "b1", "c1"]


@in_virtual_time
async def test_with_an_order_messages_wait_for_the_store():
    async with Process("key").running() as process:
        process.finished.known.side_effect = [AWAY, AWAY, DEFAULT, AWAY, DEFAULT]
        assert await deferral(process.deliver("a")) == 1
        for is_healthy in False, True:
            await asyncio.sleep(1.2)
            assert process.component.health().ok == is_healthy
        await deferral(process.deliver("a"))
        process.finished.add.side_effect = [AWAY, AWAY, DEFAULT]
        await process.deliver("a")
        assert (elapsed(), process.component.health().detail) == (4.5, "removing tracked messages failed: away")
        assert (await process.removed(), process.component.health().ok) == ("a", True)


@orders
@in_virtual_time
async def test_while_removals_fail_only_an_order_needs_a_look(ordered_by):
    async with Process(ordered_by).running() as process:
        process.store.acknowledge.side_effect = [AWAY, DEFAULT]
        await process.deliver("a1")
        await asyncio.sleep(0.5)
        await process.deliver("b1")
        await asyncio.sleep(1)
    assert process.finished.known.call_count == (2 if ordered_by else 1)


@in_virtual_time
async def test_without_an_order_copies_run_while_the_marks_cannot_be_read():
    process = Process(None)
    process.finished.known.side_effect = AWAY
    async with process.running():
        for text in "a1", "a2":
            await process.deliver(text)
            assert await process.removed() == "a"
    assert process.handled == ["a1", "a2"]


@in_virtual_time
async def test_an_ordered_message_waits_while_the_marks_are_refused():
    process = Process("key")
    process.finished.known.side_effect = REFUSED
    async with process.running():
        assert await deferral(process.deliver("a1")) == 1
        assert "grant select, insert" in str(process.component.health())
        process.finished.known.side_effect = None
        for text in "a1", "a2":
            await process.deliver(text)
    assert process.handled == ["a1"]


@in_virtual_time
async def test_a_stop_does_not_wait_for_a_broker_that_is_away():
    async with Process().running() as process:
        process.answers += [OUTAGE] * 9
        await process.publish("ak1")
    assert (process.sends, (await process.store.waiting())[0]) == ([(0, "ak1")], 1)


@in_virtual_time
async def test_beyond_the_limit_of_removals_a_message_is_ended_by_its_copy(monkeypatch):
    monkeypatch.setattr("streamfw.outbox.acknowledger._MAX_PENDING_REMOVALS", 1)
    async with Process().running() as process:
        await process.deliver("a")
        await process.deliver("b")
        assert await process.removed() == "a"
        await process.deliver("b1")
        assert await process.removed() == "b"
