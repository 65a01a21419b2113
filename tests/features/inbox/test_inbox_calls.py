"""The inbox without an app: beside other processes, below repeating middleware, and on a store that fails."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import DEFAULT, AsyncMock, Mock

import pytest

from streamfw.broker import Subscription
from streamfw.component import Component, ComponentUse
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw.inbox import Inbox
from streamfw.inbox.after_verdict import after_verdict, with_steps_after_verdict
from streamfw.inbox.inbox import inbox_warnings
from streamfw.inbox.locks import IdLock
from streamfw.inbox.mark_ids import MarkScope
from streamfw.memory import MemoryBroker
from streamfw.message.delivery import Delivery
from streamfw.outcome import ACK, DeadLetter, Retry
from streamfw.outcome.call_result import messages_of
from streamfw.unit_of_work import CURRENT_STEPS, CURRENT_UNIT, Steps
from streamfw_kafka import Topic
from streamfw_rabbit import RabbitQueue
from tests.virtual_time import elapsed, in_virtual_time

from .rig import deferral, given, message, new_marks, using
from .test_following import SharedSource

CONSUMER = "billing/orders"
AWAY = BrokerUnavailable("away")
REFUSED = BrokerRefused("no right")
modes = pytest.mark.parametrize("mode", ["done", "claim"])


def mark_ids(ids):
    return [MarkScope("shop", "default", 60).mark_id(one, message(one)) for one in ids]


class Process:
    """One subscriber behind an inbox. Its handler `takes` some seconds, and then raises the next of `errors`."""

    def __init__(self, mode="done", reads=None, timeout=None, inner=(), **options):
        self.marks = new_marks()
        self.source = SharedSource()
        self.inbox = Inbox("db", mode, **options)
        subscription = Subscription("orders", "billing", source=reads, timeout=timeout)
        subscription.pump = self
        self.subscriber = using(self.inbox, *inner, subscription=subscription)
        self.layer = self.inbox.for_subscriber(self.subscriber)
        self.handled = ""
        self.takes = 0
        self.errors = []

    async def __aenter__(self):
        await self.inbox.begin(SimpleNamespace(connection=lambda _: SimpleNamespace(marks=lambda: self.marks)))
        return self

    async def __aexit__(self, *_):
        await self.inbox.close()

    async def handler(self, got):
        self.handled += "".join(one.message_id for one in messages_of(got))
        await asyncio.sleep(self.takes)
        if self.errors:
            raise self.errors.pop()

    def call(self, got):
        return self.layer(got, self.handler)

    def deliver(self, ids, middleware=None, **fields):
        return with_steps_after_verdict(middleware or self.call)(given([message(one, **fields) for one in ids]))

    async def marked(self):
        return "".join(sorted(await self.marks.known(CONSUMER, mark_ids("abcdef"))))


@modes
@pytest.mark.parametrize("ids", ["a", "abc"])
@pytest.mark.parametrize(("together", "failures", "calls"), [(False, 0, 3), (False, 2, 3), (True, 0, 1), (True, 1, 2)])
@in_virtual_time
async def test_middleware_calls_three_times(mode, ids, together, failures, calls):
    async def attempt(got):
        with suppress(LookupError):
            await process.call(got)

    async def repeat(got):
        for count in [3] if together else [1, 1, 1]:
            await asyncio.gather(*(attempt(got) for _ in range(count)))
        assert await process.marked() == ""

    async with Process(mode) as process:
        process.takes = 1
        process.errors = [LookupError] * failures
        await process.deliver(ids, repeat)
        await process.deliver(ids)
        assert (process.handled, elapsed(), await process.marked()) == (ids * calls, calls, ids)


@modes
@in_virtual_time
async def test_middleware_splits_a_batch_and_swallows_a_failure(mode):
    async def split(batch):
        for start in (0, 2, 4):
            with suppress(LookupError):
                await process.call(given(batch.messages[start : start + 2]))

    async with Process(mode) as process:
        process.errors = [LookupError]
        await process.deliver("abbccd", split)
        assert (process.handled, await process.marked()) == ("abbcd", "bcd")
        assert await process.marks.claim(CONSUMER, mark_ids("a"), "other", 1) == {}


@modes
@in_virtual_time
async def test_a_handler_that_outlives_its_failed_call_is_marked(mode):
    async with Process(mode) as process:
        process.takes = 2
        with pytest.raises(TimeoutError):
            await process.deliver("a", lambda got: asyncio.wait_for(asyncio.shield(process.call(got)), 1))
        await asyncio.sleep(2)
        assert await process.marked() == "a"


@pytest.mark.parametrize(("timeout", "patience"), [(None, 1), (600, 1), (7, 0.7)])
@in_virtual_time
async def test_a_copy_waits_briefly_for_all_its_originals_together(timeout, patience):
    async with Process(timeout=timeout) as process:
        process.takes = 0.6
        process.errors = [LookupError]
        earlier = asyncio.gather(process.deliver("a"), process.deliver("a"), return_exceptions=True)
        await asyncio.sleep(0)
        assert (await deferral(process.deliver("a")), elapsed()) == (1, patience)
        await earlier
    assert process.handled == "aa"


@pytest.mark.parametrize(("left", "pause"), [(80, 1), (70, 10), (5, 5.05)])
@in_virtual_time
async def test_a_claim_of_another_process_defers_a_batch_by_its_age(left, pause):
    async with Process("claim") as process:
        await process.marks.claim(CONSUMER, mark_ids("bcde"), "other", left)
        assert await deferral(process.deliver("abcde")) == pause
        assert (process.handled, process.source.told) == ("", [True])
        assert await process.marks.claim(CONSUMER, mark_ids("a"), "other", 1) == {}


@modes
@in_virtual_time
async def test_a_follower_skips_only_what_is_marked(mode):
    async with Process(mode) as process:
        await process.marks.add(CONSUMER, mark_ids("abcd"))
        await process.deliver("abcd")
        process.marks.taken = AsyncMock(side_effect=[{"e": 0}, {"f": 80}, {"e": 0}])
        process.marks.claim.reset_mock()
        await process.deliver("e")
        if mode == "claim":
            assert await deferral(process.deliver("fg")) == 1
            process.marks.claim.assert_not_called()
        await process.deliver("fg")
        assert (process.handled, process.source.told) == ("fg", [True, False])


@pytest.mark.parametrize(
    ("mode", "other", "is_marked"),
    [("done", "claim", True), ("claim", None, True), ("claim", "finish", True), ("claim", "claim", False)],
)
@in_virtual_time
async def test_a_dead_letter_is_marked_before_its_lane_goes_on(mode, other, is_marked):
    async with Process(mode) as process:
        if other:
            await process.marks.claim(CONSUMER, mark_ids("a"), "other", 60)
        if other == "finish":
            await process.marks.finish(CONSUMER, mark_ids("a"), "other")
        process.inbox.message_ended(message("b", lane=2), ACK)
        process.inbox.message_ended(message("a", lane=1), DeadLetter("no"))
        assert await deferral(process.deliver("c", lane=1)) == 0.1
        await process.deliver("d", lane=2)
        (mark,) = process.source.marks
        assert (await mark(), await process.marked()) == (is_marked, "ad" if is_marked else "d")


@in_virtual_time
async def test_the_source_of_each_subscriber_is_asked_about_a_dead_letter_until_it_is_removed():
    async with Process() as process:
        second = Process()
        subscriber = using(process.inbox, subscription=second.subscriber.subscription, where="second")
        process.inbox.for_subscriber(subscriber)
        process.inbox.message_ended(message("a"), DeadLetter("no"))
        process.inbox._forget_subscriber(subscriber)
        process.inbox.message_ended(message("a"), DeadLetter("no"))
        assert (len(process.source.marks), len(second.source.marks)) == (2, 1)


@in_virtual_time
async def test_each_inner_component_hears_of_each_earlier_duplicate():
    inner = [Mock(Component), Mock(Component)]
    async with Process(inner=inner) as process:
        await process.deliver("ab")
        await process.deliver("accb")
    for component in inner:
        assert [call.args for call in component.message_ended.mock_calls] == [(message(one), ACK) for one in "ab"]


@pytest.mark.parametrize(("mode", "look", "write"), [("done", "known", "add"), ("claim", "claim", "finish")])
@in_virtual_time
async def test_an_outage_is_waited_for_and_a_refusal_is_raised(mode, look, write):
    async with Process(mode) as process:
        getattr(process.marks, look).side_effect = [REFUSED, AWAY, DEFAULT, DEFAULT, DEFAULT]
        getattr(process.marks, write).side_effect = [AWAY, AWAY, DEFAULT, REFUSED]
        with pytest.raises(BrokerRefused):
            await process.deliver("a")
        assert (process.inbox.health().ok, process.inbox.health().detail) == (True, "")
        assert await deferral(process.deliver("a")) == 1
        assert process.inbox.health().detail == "using the inbox in 'db' failed: away"
        await process.deliver("a")
        assert (process.handled, await process.marked(), elapsed(), process.inbox.health().ok) == ("a", "a", 2, True)
        with pytest.raises(BrokerRefused):
            await process.deliver("b")


@in_virtual_time
async def test_failing_renewals_show_in_health_and_end_with_the_inbox():
    async with Process("claim") as process:
        process.marks.renew.side_effect = AWAY
        process.takes = 20
        await process.deliver("a")
        assert "renewing the claims" in process.inbox.health().detail
    process.marks.renew.reset_mock()
    await process.deliver("b")
    process.marks.renew.assert_not_called()


@in_virtual_time
async def test_a_replaced_owner_ends_and_can_begin_again():
    process = Process("claim", owner="pod")
    async with process:
        await process.marks.own("newer/pod")
        assert await deferral(process.deliver("a")) == 60
        with pytest.raises(BrokerRefused, match="a newer process"):
            await process.inbox.run()
    async with process:
        asyncio.get_running_loop().call_later(7, process.inbox.stop)
        await process.inbox.run()
        assert elapsed() == 7


@in_virtual_time
async def test_the_pauses_between_removals_of_old_marks():
    async with Process(keep=timedelta(seconds=9)) as process:
        process.marks.expire.side_effect = [2000, 2000, 1999, AWAY, REFUSED]
        with pytest.raises(BrokerRefused):
            await process.inbox.run()
        assert elapsed() == pytest.approx(5 + 0.1 + 0.1 + 5 + 1)
        process.marks.expire.assert_called_with({CONSUMER}, 9, 2000)


class Routed(Delivery):
    exchange: str = "events"
    routing_key: str = ""
    route_before_detour: tuple | None = None

    def _published_route(self):
        return self.exchange, self.routing_key

    def _route_before_detour(self):
        return self.route_before_detour


def same(message):
    return "same"


@pytest.mark.parametrize(
    ("options", "routes", "handled", "warning"),
    [
        ({}, "a a b", 2, None),
        ({"key": same}, "a a", 1, None),
        ({"key": same}, "a b c", 3, "per_name=False"),
        ({"key": same, "per_name": True}, "a b", 2, None),
        ({"key": same, "per_name": False}, "a b", 1, None),
        ({"key": same, "reads": RabbitQueue("orders", declare="passive")}, "a b", 2, None),
        ({}, "a ar br", 2, None),
        ({}, "b ab ab", 2, None),
        ({}, "ab b ab b", 2, None),
        ({"key": lambda _: None}, "a a", 2, None),
        ({"key": lambda _: ""}, "a a", 2, "has no id"),
    ],
)
@in_virtual_time
async def test_the_warnings_about_identities(options, routes, handled, warning, caplog):
    """The route "ar" has the routing key "a", and has returned from a detour with "r"."""
    async with Process(**{"reads": RabbitQueue("orders"), **options}) as process:
        for route in routes.split():
            first = ("events", route[0])
            await process.call(
                Routed(name="orders", body=b"", message_id="a", routing_key=route[-1], route_before_detour=first)
            )
    assert process.handled == "a" * handled
    assert [warning in said for said in caplog.messages] == ([True] if warning else [])


@pytest.mark.parametrize(("options", "handled"), [({}, "aa"), ({"key": same}, "a")])
@in_virtual_time
async def test_an_id_that_the_source_has_made_up_identifies_nothing(options, handled):
    async with Process(**options) as process:
        await process.deliver("aa", local_id=True)
    assert process.handled == handled


@pytest.mark.parametrize(
    ("mode", "subscriber", "inner", "expected"),
    [
        (None, {}, None, "claim"),
        ("done", {}, None, "done"),
        (None, {"store": "db"}, None, "transactional"),
        (None, {"store": "other", "marked": True}, None, "claim"),
        ("claim", {"store": "db"}, None, "claim"),
        ("claim", {"store": "db", "marked": True}, None, "transactional"),
        ("claim", {}, Inbox("db"), "claim"),
        ("claim", {}, Inbox("other", key=same, per_name=True), "claim"),
        ("claim", {}, Inbox("db", key=same, per_name=True), None),
    ],
)
def test_the_mode_for_a_subscriber(mode, subscriber, inner, expected):
    inbox = Inbox("db", mode, key=same)
    subscription = Subscription("all", "billing", source=Topic("all", pattern=".*"))
    subscriber = using(inbox, inner, subscription=subscription, **subscriber)
    assert inbox.mode_of(subscriber) == expected
    if expected is None:
        assert inbox.guarantee(subscriber) is None
    else:
        assert inbox.guarantee(subscriber).startswith(f"mode {expected}, in 'db', kept for 7 days: ")
    assert len(list(inbox_warnings(subscriber))) == (expected is not None)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        *[({"lease": lease}, "lease=") for lease in (0, 10**9, "1")],
        *[({"keep": keep}, "keep=") for keep in (7, timedelta(-1), timedelta.max)],
        ({"mode": "transactional"}, "transactional='db'"),
        ({"mode": "transactional", "store": "default"}, "transactional=True"),
    ],
)
def test_a_mistake_is_named(options, said):
    inbox = Inbox(**{"store": "db", **options})
    use = ComponentUse(brokers={inbox.store: MemoryBroker()}, subscribers=(using(inbox),) * 2, publishes=False)
    assert [said in one for one in inbox.check(use)] == [True] * (2 if "mode" in options else 1)


MARKED = {"marked": True, "store": "db"}


@pytest.mark.parametrize(
    ("subscriber", "outer", "inner", "uses_id"),
    [
        (MARKED, None, None, True),
        ({"store": "db"}, None, None, False),
        ({"marked": True, "store": "other"}, None, None, False),
        ({"subscription": Subscription("letters", "", letters_of=Subscription("orders", ""))}, None, None, True),
        (MARKED, Inbox("db", key=same), None, False),
        (MARKED, Inbox("db", key=same, scope="shop"), None, False),
        (MARKED, Inbox("db", key=same), Inbox("db", key=same), True),
        (MARKED, None, Inbox("db"), False),
        (MARKED, Inbox("other"), Inbox("db", scope="all"), True),
    ],
)
@in_virtual_time
async def test_one_inbox_marks_a_message_without_a_key_if_the_subscriber_needs_it(subscriber, outer, inner, uses_id):
    async with Process(key=lambda message: message.key) as process:
        subscriber = using(outer, process.inbox, inner, **subscriber)
        subscriber.subscription.pump = process
        layer = process.inbox.for_subscriber(subscriber)
        for got in message("a"), message("a"), message("b", key="k"), message("c", key="k"):
            await layer(got, process.handler)
    assert process.handled == ("ab" if uses_id else "aab")


@pytest.mark.parametrize(("outer", "is_new", "asks"), [((), True, False), ((), False, True), ((same,), True, True)])
@in_virtual_time
async def test_a_new_early_mark_is_enough_for_the_outermost_inbox(outer, is_new, asks):
    async with Process("transactional") as process:
        process.marks.early = Mock()
        process.marks.keep_early = lambda marks: is_new
        process.marks.add = AsyncMock(return_value=["a"] * is_new)
        subscriber = using(*outer, process.inbox, store="db")
        got = message("a", unit=Mock())
        CURRENT_STEPS.set(steps := Steps())
        process.inbox.early_marks(subscriber)([got], steps)
        await process.inbox.for_subscriber(subscriber)(got, process.handler)
        await steps.run()
        assert (process.handled, process.marks.add.called) == ("a" * is_new, asks)


@pytest.mark.parametrize(("lost", "expected"), [({}, []), ({"a": 0}, [0.25]), ({"a": 9}, [0.25])])
@in_virtual_time
async def test_the_follower_learns_how_long_a_lost_claim_took(lost, expected, monkeypatch):
    async def claim(*_):
        return await asyncio.sleep(0.25, lost)

    collisions = []
    monkeypatch.setattr("streamfw.inbox.following.Follower.collided", collisions.append)
    async with Process("claim") as process:
        process.marks.claim = claim
        with suppress(Retry):
            await process.deliver("a")
    assert collisions == pytest.approx(expected)


@in_virtual_time
async def test_only_one_transaction_at_a_time_begins_with_the_mark_of_an_id():
    async with Process("transactional", reads=Topic("orders")) as process:
        process.marks.early = lambda consumer, ids: sorted(ids)
        early = process.inbox.early_marks(process.subscriber)
        steps = Steps()
        assert early([message("")], steps) is None
        assert early([message("a"), message("a", name="returns")], steps) is None
        for transaction in None, steps:
            assert early([message("a"), message("b"), message("a")], transaction) == ["a", "b"]
        assert early([message("c"), message("b")], Steps()) is None
        await steps.run()
        assert early([message("a"), message("b")], Steps()) == ["a", "b"]


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ("", "repeated"),
        ("copy", "repeated"),
        ("marks_first", "repeated"),
        ("marks_first copy", "duplicate"),
        ("marks_first copy overlaps", "repeated"),
        ("succeeded", "duplicate"),
        ("succeeded undone", "unknown"),
    ],
)
@in_virtual_time
async def test_a_second_call_in_one_transaction(facts, expected):
    CURRENT_UNIT.set(SimpleNamespace(watch=SimpleNamespace(point=lambda: lambda: "undone" not in facts)))
    lock = IdLock(None)
    first = message("a")
    note_success = lock.admit(first, ["a"], ())
    if "succeeded" in facts:
        note_success(first)
    batch = given([message(""), message("a") if "copy" in facts else first, message("b")])
    repeated, unknown = lock.classify(batch, [None, "a", "b"], "overlaps" in facts, "marks_first" in facts)
    assert repeated == ({"a"} if expected == "repeated" else set())
    assert unknown == (["a", "b"] if expected == "unknown" else ["b"])
    assert lock.succeeded_ids(lambda _: True) == (["a"] if facts == "succeeded" else [])


@pytest.mark.parametrize("committed", [False, True])
@in_virtual_time
async def test_a_step_before_or_after_the_end_of_a_transaction_gets_its_verdict(committed):
    step = AsyncMock()
    CURRENT_STEPS.set(steps := Steps())
    await after_verdict(step, if_detached=True)
    step.assert_not_called()
    steps.committed = committed
    await steps.run()
    await after_verdict(step, if_detached=True)
    assert [call.args[0](message("a")) for call in step.call_args_list] == [committed] * 2


@in_virtual_time
async def test_a_late_step_gets_the_verdict_of_each_message_and_of_its_replacement():
    async def call(batch):
        tasks.append(asyncio.create_task(after_verdict(step, if_detached=False)))
        return [None, Retry(), None]

    tasks = []
    step = AsyncMock()
    messages = [message(one) for one in "abb"]
    await with_steps_after_verdict(call)(given(messages))
    await tasks[0]
    (succeeded,) = step.call_args.args
    assert list(map(succeeded, [*messages, message("a"), message("b")])) == [True, False, True, True, False]
