"""A relay without an app: the fates of its rows, its health, and when it leaves them to another relay."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from streamfw import Backoff, DeadLetter
from streamfw.broker import Health, Subscription
from streamfw.errors import Blocked, BrokerRefused, OutcomeUnknown, Rejected, Unavailable
from streamfw.memory import MemoryBroker
from streamfw.message import DUE
from streamfw.outbox import Outbox
from streamfw.outbox.failover import RelayFailover, SubscriberControl
from streamfw.outbox.leftovers import LeftoverMonitor
from streamfw.outbox.relay import Relay
from streamfw.outbox.routing import RowRouter
from tests.features.inbox.rig import message, using
from tests.virtual_time import in_virtual_time

from .rig import AWAY, BANK, COMMON, FULL, OUTAGE, SHOP, UNHEARD, Store, ids, origin, outgoing, queue, rows, running

BEAT = f"{queue(SHOP)} beat"


class SharedMemory(MemoryBroker):
    def offers(self, contract):
        return True


class Process:
    """`refusals`: the broker's answers by id. `common`, `own`: the handlers of the relay's two queues."""

    def __init__(self, store=None, refusals=(), **options):
        self.store = store or Store()
        self.refusals = dict(refusals)
        self.sent = []
        self.check = AsyncMock(return_value=Health(True))
        outbox = Outbox("db", backoff=Backoff(first=1, max=30, jitter=False), **options)
        self.relay = Relay(outbox, SharedMemory(), "default", origin(SHOP), self.forward)
        self.relay.running = Mock(SubscriberControl, **{"is_paused.return_value": False})
        self.common, self.own = (one.handler for one in self.relay.subscribers())

    def connection(self, name):
        return self.store if name == "db" else self

    async def begun(self):
        await self.relay.begin(self)
        return self

    async def forward(self, messages, broker, ordered, is_own):
        assert (broker, ordered) == ("default", True)
        self.sent += messages
        self.are_own = list(map(is_own, range(len(messages))))
        return [self.refusals.get(one.message_id) for one in messages]


def shown(outcomes):
    return ["ack" if one is None else "dead" if isinstance(one, DeadLetter) else one.after for one in outcomes]


@pytest.mark.parametrize(
    ("refusals", "outcomes", "held"),
    [
        ({"ak1": OUTAGE, "bk2": UNHEARD}, [1, 1, "ack", "ack"], ""),
        ({"ak1": Blocked("alarm"), "bk2": OUTAGE}, [None, None, "ack", "ack"], ""),
        ({"ak1": Rejected("large"), "bk2": OUTAGE}, ["dead", 0, "ack", "ack"], ""),
        ({"ak1": UNHEARD, "bk2": OUTAGE}, ["ack", 0, "ack", "ack"], "ak1"),
        ({"bk2": FULL}, ["ack"] * 4, "bk2"),
        ({"a-3": OUTAGE, "a-4": UNHEARD}, ["ack", "ack", 1, "ack"], "a-4"),
    ],
)
@in_virtual_time
async def test_the_outcomes_of_a_batch(refusals, outcomes, held):
    process = await Process(refusals=refusals).begun()
    assert shown(await process.common([message("no row"), *rows("ak1 bk2 a-3 a-4")])) == ["dead", *outcomes]
    assert ids(process.store.rows.values()) == held


@pytest.mark.parametrize(
    ("batch", "outcomes", "held"), [("bk2 ak3", [1, 1], "ak1"), ("ak3 bk2", ["ack", 1], "ak1 ak3")]
)
@in_virtual_time
async def test_a_row_joins_a_held_row_unsent_unless_it_would_overtake_a_retry(batch, outcomes, held):
    process = await Process(refusals={"ak1": UNHEARD, "bk2": OUTAGE}).begun()
    await process.common(rows("ak1"))
    assert shown(await process.common(rows(batch))) == outcomes
    assert (ids(process.sent), ids(process.store.rows.values())) == ("ak1 bk2", held)


@in_virtual_time
async def test_a_row_joins_a_held_row_although_the_rest_of_its_batch_is_accepted():
    process = await Process(refusals={"ak1": UNHEARD}).begun()
    await process.common(rows("ak1"))
    assert shown(await process.common(rows("ak2 aj3"))) == ["ack", "ack"]
    assert (ids(process.sent), ids(process.store.rows.values())) == ("ak1 aj3", "ak1 ak2")
    assert process.relay.forwarded == 1


@pytest.mark.parametrize(("has_held_queues", "pauses"), [(True, [2, 3]), (False, [None, None])])
@in_virtual_time
async def test_pauses_stay_short_in_an_outage_if_another_relay_could_take_over(has_held_queues, pauses):
    store = Store()
    if not has_held_queues:
        store.held = lambda: None
    process = await Process(store, {"a-1": OUTAGE}).begun()
    assert shown(await process.own([replace(*rows("a-1"), attempt=attempt) for attempt in (2, 9)])) == pauses


@pytest.mark.parametrize(("others", "emit"), [([BANK], False), ([], True)])
@in_virtual_time
async def test_a_retry_leaves_the_common_queue_if_it_would_block_others(others, emit):
    process = await Process(Store(*others), {"ak1": OUTAGE}, emit=emit).begun()
    assert shown(await process.common(rows("ak1 aj2"))) == ["ack", "ack"]
    assert shown(await process.own(process.store.waiting(queue(SHOP)))) == [1]


@in_virtual_time
async def test_only_a_reply_that_nobody_waits_for_is_dropped():
    process = await Process(refusals={"a-1": UNHEARD, "a-2": OUTAGE}).begun()
    assert shown(await process.common(rows("a-1 a-2", is_reply=True))) == ["ack", 1]
    assert not process.store.rows


@in_virtual_time
async def test_rows_of_former_names_are_its_own():
    process = await Process(aliases=["old"]).begun()
    origins = [None, *(replace(SHOP, app=app) for app in ("shop", "default", "old", "web"))]
    await process.own([rows("ak1", of)[0] for of in origins])
    assert process.are_own == [True, True, True, True, False]


@in_virtual_time
async def test_the_group_of_the_configuration_counts():
    web = replace(SHOP, app="web", group="web")
    process = Process(Store(web))
    for name, group in (COMMON, "web"), (queue(SHOP), "relay"):
        process.relay.for_subscriber(using(subscription=Subscription(name, group)))
    await process.begun()
    await process.common(rows("ak1", web))
    assert ids(process.sent) == "ak1"


@pytest.mark.parametrize("of", [SHOP, BANK])
@in_virtual_time
async def test_a_row_that_has_waited_long_keeps_its_age(of):
    process = await Process(Store(BANK)).begun()
    batch = [replace(*rows("ak1", of, delay=delay), timestamp=at) for at, delay in [(996, 0), (0, 0), (9, 1), (994, 0)]]
    batch.append(replace(batch[-1], raw_headers=batch[-1].headers.merged({DUE: "7"})))
    await process.common(batch)
    passed_on = [*process.sent, *process.store.rows.values()]
    assert [one.headers.get(DUE) for one in passed_on] == [None, None, None, "994.000000", "7"]


@in_virtual_time
async def test_a_failed_handover_repeats_no_sent_row_and_shows_in_health():
    process = await Process(Store(BANK)).begun()
    process.store.publish.side_effect = AWAY
    async with running(process.relay):
        assert shown(await process.common([*rows("ak1"), *rows("ak2", BANK)])) == ["ack", None]
        await asyncio.sleep(63)
        await process.own(rows("ak3"))
        assert "away" in process.relay.health().detail
        await process.common(rows("ak4"))
        assert process.relay.health().ok


@in_virtual_time
async def test_a_running_relay_stays_known_and_finds_rows_that_others_have_left():
    process = await Process(refusals={"ak1": UNHEARD}).begun()
    store = process.store
    former = replace(SHOP, target="kafka://old")
    async with running(process.relay):
        for failure in AWAY, None:
            store.look.side_effect = failure
            await asyncio.sleep(3)
            assert process.relay.health().ok == (failure is None)
        store.put(queue(former), rows("ak0", former))
        store.put(f"{queue(SHOP)}.held", rows("ak1 ak2"))
        await asyncio.sleep(12)
        assert process.relay.gauges() == {"targets_without_relay": 1, "held": 2}
        assert "unheard" in process.relay.health().detail
        assert "kafka://old" in process.relay.health().detail
    assert store.announced == [15] * 8 + [0]


@in_virtual_time
async def test_a_held_row_is_tried_at_once():
    process = await Process(refusals={"ak1": UNHEARD}).begun()
    async with running(process.relay):
        await process.common(rows("ak1"))
        await asyncio.sleep(0.1)
        assert ids(process.sent) == "ak1 ak1"


@pytest.mark.parametrize("batch", ["ak1", "ak1 aj2"])
@in_virtual_time
async def test_health_fails_until_a_refused_row_is_accepted(batch):
    process = await Process(refusals={"ak1": OUTAGE, "aj2": UNHEARD}).begun()
    for is_healthy in False, True:
        await process.own(rows(batch))
        await asyncio.sleep(6)
        assert process.relay.health().ok == is_healthy
        process.refusals.pop("ak1", None)


@pytest.mark.parametrize("emit", [False, True])
@pytest.mark.parametrize("recovers", [False, True])
@in_virtual_time
async def test_a_relay_stands_back_until_its_broker_answers_or_the_other_relay_ends(recovers, emit):
    process = await Process(refusals={"ak1": OUTAGE}, emit=emit).begun()
    other = await Process(process.store).begun()
    app = process.relay.running
    senders = {process.own} if emit else {process.own, process.common}
    async with running(process.relay):
        async with running(other.relay):
            process.check.return_value = Health(False, "no route")
            await process.own(rows("ak1"))
            await asyncio.sleep(20)
            assert other.relay.health().ok
            assert "outage; this process leaves the messages" in process.relay.health().detail
            assert {call.args[0] for call in app.set_aside.mock_calls} == senders
            app.reset_mock()
        process.check.return_value = Health(recovers)
        await asyncio.sleep(12)
        assert {call.args[0] for call in app.bring_back.mock_calls} == senders
        assert (process.relay.health().ok, app.note_reached.call_count) == (recovers, recovers)
        await process.common(rows("aj2"))
        assert ids(process.sent) == "ak1 aj2"


class Watched:
    """A `RelayFailover` beside another relay that always reaches the broker."""

    def __init__(self, **check):
        self.store = Store()
        self.sharing = RowRouter(self.store, COMMON, SHOP)
        self.check = AsyncMock(**check or {"return_value": Health(True)})
        self.reach = RelayFailover("relaying", lambda: self, 3)

    def call(self, *answers, takes=0):
        return self.reach.call([outgoing("ak1")] * len(answers), lambda: asyncio.sleep(takes, answers))

    async def stands_back(self, after=3, is_paused=False):
        await asyncio.sleep(after)
        await self.store.take_turn(BEAT, 2, 2)
        await self.reach.poll(self.sharing, self.store, is_paused)
        assert (self.sharing.substitute_queue is None) == (self.reach.standby_reason is None)
        return self.reach.standby_reason is not None


async def hang():
    await asyncio.sleep(1000)


@pytest.mark.parametrize(
    ("check", "said"),
    [
        ({"side_effect": AWAY}, "away"),
        ({"side_effect": hang}, "not answer"),
        ({"return_value": Health(False, "x")}, "x"),
    ],
)
@in_virtual_time
async def test_hanging_calls_end_if_the_check_fails_too(check, said):
    relay = Watched(**check)
    calls = asyncio.gather(relay.call(None, takes=99), relay.call(None, takes=99))
    assert [await relay.stands_back(1) for _ in range(3)] == [False, False, True]
    answers = [answer for (answer,) in [*await calls, await relay.call(None)]]
    assert list(map(type, answers)) == [OutcomeUnknown, OutcomeUnknown, Unavailable]
    assert all(str(one).endswith(f"{said} (message ak1 to 'a')") for one in answers)
    assert await relay.stands_back(0)
    relay.check = AsyncMock(return_value=Health(True))
    assert not await relay.stands_back(0)


@pytest.mark.parametrize(
    ("answers", "takes", "after", "check", "expected"),
    [
        ([OUTAGE], 0, 8, True, True),
        ([OUTAGE], 0, 10, True, False),
        ([OUTAGE], 0, 10, False, True),
        ([OUTAGE, UNHEARD], 0, 8, False, False),
        ([None], 99, 8, True, False),
    ],
)
@in_virtual_time
async def test_what_counts_as_cut_off(answers, takes, after, check, expected):
    relay = Watched(return_value=Health(check))
    call = asyncio.create_task(relay.call(*answers, takes=takes))
    assert await relay.stands_back(after) == expected
    assert relay.reach.has_failed == expected
    await call


@in_virtual_time
async def test_rests_double_while_only_the_check_succeeds():
    relay = Watched()
    for answers, rest in [([OUTAGE], rest) for rest in (6, 12, 24, 48, 96, 96)] + [([None, OUTAGE], 6)]:
        for answer in answers:
            await relay.call(answer)
        assert [await relay.stands_back(after) for after in (0, rest - 1, 2)] == [True, True, False]


@in_virtual_time
async def test_a_paused_relay_ends_its_beat_and_does_not_stand_back():
    relay = Watched()
    for is_paused in False, True:
        assert not await relay.stands_back(is_paused=is_paused)
        assert await relay.store.take_turn(BEAT, 0, 0) == is_paused
    assert not await relay.stands_back(is_paused=True)


@in_virtual_time
async def test_a_timeout_of_the_broker_is_not_taken_for_standing_back():
    with pytest.raises(TimeoutError):
        await Watched().reach.call([], AsyncMock(side_effect=TimeoutError))


@pytest.mark.parametrize(("failure", "looks"), [(AWAY, 4), (BrokerRefused("no right"), 2)])
@in_virtual_time
async def test_an_app_without_a_relay_looks_for_leftovers_unless_it_may_not(failure, looks):
    store = Store(replace(SHOP, alive=False))
    store.put(COMMON, rows("ak1"))
    leftovers = LeftoverMonitor("shop")
    await leftovers.begin(Mock(connection=lambda name: store))
    assert leftovers.health() == Health(False, origin(SHOP).describe_stranded("Outbox"))
    async with running(leftovers):
        store.look.side_effect = failure
        await asyncio.sleep(15)
        store.look.side_effect = None
        store.rows.clear()
        await asyncio.sleep(30)
    assert (leftovers.health(), store.look.call_count) == (Health(True), looks)
