"""Several apps with one store, and messages that cannot be sent."""

import asyncio
import math
from functools import partial
from types import SimpleNamespace

import pytest

from streamfw import App, Backoff, Headers, Outgoing
from streamfw.errors import Unavailable
from streamfw.outbox import delays, outbox, relay
from streamfw.outbox.outbox import restore_message, row_of
from streamfw.outbox.ownership import Origin, normalize_aliases
from streamfw.outbox.routing import queue_of_address
from streamfw.util.addresses import same_broker
from streamfw_postgres import PostgresBroker, Queue
from tests.features.outbox.postgres.kit import Target, app_of, empty, store
from tests.helpers import eventually

pytestmark = pytest.mark.usefixtures("migrated")

SORTED = """select count(*) = 0 from streamfw.message m join streamfw.consumer c on c.id = m.consumer
  where c.queue = 'outbox.default' and c.grp = $1"""


@pytest.mark.sampled
@pytest.mark.cases("slow", emit=True)
@pytest.mark.parametrize(
    ("emit", "groups", "name"), [(False, "aa", None), (False, "ab", "shop"), (True, "aa", "shop"), (True, "ab", None)]
)
async def test_each_app_gets_its_own_in_order(url, sql, database, emit, groups, name):
    targets = Target("a"), Target("b")
    a, b = (app_of(url, t, name, emit=emit, group=g + database.database) for t, g in zip(targets, groups, strict=True))

    async def both(start):
        for app, first in ((a, start), (b, 100 + start)):
            await store(app, sql, range(first, first + 20), key_of=lambda number: str(number % 10))

    async with a.running():
        async with b.running():
            await both(0)
            await eventually(lambda: all(len(one.got) >= 20 for one in targets))
        await both(20)
        await eventually(lambda: len(targets[0].got) >= 40)
        async with b.running():
            await both(40)
            await eventually(lambda: all(len(one.got) >= 60 for one in targets))
            await eventually(empty(sql))
    for target, first in zip(targets, (0, 100), strict=True):
        assert sorted(target.numbers, key=lambda n: n % 10) == sorted(range(first, first + 60), key=lambda n: n % 10)
        assert not [name for one in target.got for name in one.headers if "outbox" in name]


async def test_a_worker_relays_for_web_apps_and_earlier_releases(url, sql):
    headers = Headers({"streamfw-outbox-name": "sold"})
    async with PostgresBroker(url).connect() as connection:
        await connection.publish([Outgoing(name="outbox.default", body=b"0", message_id="0", key="k", headers=headers)])
    await store(app_of(url, Target("a"), "web", relay=False), sql, [1])
    await store(app_of(url, None, "web", relay=False), sql, [2])
    await store(app_of(url, Target("outer-name"), "shop", relay=False), sql, [3])
    async with app_of(url, None, "web").running() as web:  # its own relay has no broker to send to
        await store(web, sql, [4], key_of=str)
        async with app_of(url, target := Target("a"), "shop").running():
            await eventually(lambda: len(target.got) == 5)
    assert sorted(target.numbers) == [0, 1, 2, 3, 4]


@pytest.mark.sampled
@pytest.mark.parametrize("has_run", [False, True])
async def test_rows_for_a_moved_broker_are_reported_until_it_has_an_alias(url, sql, caplog, has_run):
    before, target = app_of(url, Target("old"), "shop"), Target("new")
    if has_run:
        async with before.running():
            pass
    await store(before, sql, range(5))
    async with app_of(url, target, "shop").running() as app:
        await eventually(lambda: "aliases=['memory://old']" in app.health().components["relay_default"].detail)
        assert not app.health().ok
    assert target.got == []
    assert caplog.text.count("no running app sends them") == 1
    after = app_of(url, target, "shop", aliases=["memory://old"])
    await store(after, sql, [5])
    async with after.running():
        await eventually(lambda: len(target.got) == 6 and after.health().ok)
    assert target.numbers == [0, 1, 2, 3, 4, 5]


async def test_a_stuck_key_does_not_hold_that_of_another_app(url, sql):
    stuck, free = Target("a"), Target("b")
    async with app_of(url, stuck).running() as a:
        await store(a, sql, range(20), "nowhere", str)
        await eventually(lambda: len(stuck.refused) == 20)
        async with app_of(url, free).running() as b:
            await store(b, sql, range(20), key_of=str)
            await eventually(lambda: len(free.got) == 20)


@pytest.mark.sampled
@pytest.mark.parametrize("emit", [False, True])
@pytest.mark.parametrize("count", [200, pytest.param(15_000, marks=pytest.mark.repetition)])
async def test_events_without_a_receiver_are_reported_and_stop_no_others(
    url, sql, database, caplog, emit, count, monkeypatch
):
    monkeypatch.setattr(relay, "Declaration", partial(relay.Declaration, held=count * 2 // 3))
    target = Target("a")
    backoff = Backoff(first=0.05, max=count / 3000 + 0.2)  # or the retries alone would use up a slow core
    async with app_of(url, target, emit=emit, group=database.database, backoff=backoff).running() as app:
        await store(app, sql, range(count), "nowhere", str)
        await eventually(lambda: "no receiver" in app.health().components["relay_default"].detail)
        await store(app, sql, range(10))
        await eventually(lambda: target.numbers == list(range(10)), 60)
        target.mended = True
        await eventually(lambda: len(target.got) == count + 10 and app.health().ok, 60)
    assert 1 <= len([one for one in caplog.records if one.levelname != "INFO"]) < 10


async def test_a_replica_that_joins_is_not_held_by_waiting_retries(url, sql):
    target, slow = Target("a"), Backoff(first=600, max=600)
    async with app_of(url, target, backoff=slow).running() as app:
        await store(app, sql, range(100, 140), "nowhere", str)
        await eventually(lambda: len(target.refused) == 40)
        async with app_of(url, joined := Target("a"), backoff=slow).running():
            sent = 0
            while not joined.got:
                await store(app, sql, range(100), key_of=str)
                sent += 100
                await eventually(lambda sent=sent: len(target.got) + len(joined.got) == sent)


async def test_two_addresses_of_one_broker_keep_the_order_of_parked_keys(url, sql):
    targets = Target("a,b"), Target("b,c")
    got = targets[1].got = targets[0].got
    targets[0].refusal = targets[1].refusal = Unavailable  # which holds back a key for all names
    a, b = (app_of(url, target) for target in targets)
    async with a.running(), b.running():
        for number, target in enumerate(targets):  # each relay has parked a retry at the same moment
            origin = Origin("default", target.address())
            message = Outgoing(name="nowhere", body=b"%d" % number, message_id=str(number), key=str(number))
            row = row_of(message, "default", origin)
            row.name = queue_of_address("outbox.default", origin)
            await a.connection("db").publish([row])
        await store(a, sql, [2, 3], key_of=lambda number: str(number % 2))
        await store(b, sql, [4, 5], key_of=lambda number: str(number % 2))
        await eventually(lambda: sql.fetchval(SORTED, "relay"))
        await store(a, sql, [9])
        await eventually(lambda: got)
        targets[0].mended = targets[1].mended = True
        await eventually(lambda: len(got) == 7)
    assert sorted(targets[0].numbers, key=lambda number: number % 2) == [0, 2, 4, 9, 1, 3, 5]


@pytest.mark.sampled
@pytest.mark.parametrize("ran_before", [False, True])
async def test_a_relay_with_its_own_group_sends_once_across_its_upgrade(url, sql, ran_before):
    target = Target("a")
    web, worker = app_of(url, target, "web", relay=False), app_of(url, target, "worker", group="own")
    if ran_before:  # as a release that does not announce itself
        await sql.execute("select streamfw.register_group('outbox.default', 'own')")
    neighbour = app_of(url, Target("b"), "other")
    async with neighbour.running():
        await store(web, sql, [1, 2])
        await eventually(lambda: sql.fetchval(SORTED, "relay"))
    await store(web, sql, [3])
    async with worker.running(), neighbour.running():
        await eventually(empty(sql))
    assert target.numbers == [1, 2, 3]
    assert not [name for one in target.got for name in one.headers if "outbox" in name]


async def test_a_delayed_message_that_waited_does_not_overtake(monkeypatch):
    clock, due = SimpleNamespace(time=lambda: now), []
    monkeypatch.setattr(delays, "time", clock)
    monkeypatch.setattr(outbox, "time", clock)

    async def forward(messages):
        due.extend(now + math.ceil(one.delay) for one in messages)  # as RabbitMQ
        return [None] * len(messages)

    now, sender = 1000.0, delays.DelayAdjuster(forward)
    row = row_of(Outgoing(name="sold", body=b"", message_id="1", key="k", delay=60), "default")
    for pause in (0.2, 0.1, 0.6, 0.2, 3.7, 0.3, 30, 100):
        now += pause
        await sender.send([row], [restore_message(row)])
    assert due == sorted(due)
    assert due[-2] < 1070
    assert due[-1] == now + 1, "the shortest delay"


@pytest.mark.parametrize("waits", [0.3, 0.9, 1.7, 2.4, 30.1, 59.9, 100])
async def test_a_delayed_message_does_not_overtake_across_a_restart(monkeypatch, waits):
    clock, due = SimpleNamespace(time=lambda: now), []
    monkeypatch.setattr(delays, "time", clock)
    monkeypatch.setattr(outbox, "time", clock)

    async def forward(messages):
        due.append(now + messages[0].delay + (0 if due else 1.99))  # the broker ends the first delay late
        return [None]

    now = 1000.0
    row = row_of(Outgoing(name="sold", body=b"", message_id="1", key="k", delay=60), "default")
    await delays.DelayAdjuster(forward).send([row], [restore_message(row)])
    now += waits
    await delays.DelayAdjuster(forward).send([row], [sent := restore_message(row)])
    assert sent.delay == 60 or due[0] < due[1], "equal delays end in their order"
    assert due[1] <= max(1062.25, now + 0.001) + 1e-6


async def test_an_overdue_message_stays_behind_a_delayed_one(url, sql, monkeypatch):
    monkeypatch.setattr(delays, "_LEAD_SECONDS", 0.0)
    seen = []
    worker = App(name="default", broker=PostgresBroker(url, auto_migrate=True))

    @worker.subscriber(Queue("sold", fair=True), ordered_by="key")
    async def see(number: int):
        seen.append(number)

    async with worker.running():
        pass
    async with PostgresBroker(url).connect() as connection:
        for number, waits in ((1, 0), (2, 0.4)):  # each by another relay
            row = row_of(Outgoing(name="sold", body=b"%d" % number, message_id=str(number), key="k", delay=0.1), "x")
            await asyncio.sleep(waits)

            async def forward(messages):
                return await connection.publish(messages) or [None]

            await delays.DelayAdjuster(forward).send([row], [restore_message(row)])
    async with worker.running():
        await eventually(lambda: len(seen) == 2)
    assert seen == [1, 2]


async def test_a_delay_runs_from_the_publish(url, sql, monkeypatch):
    monkeypatch.setattr(delays, "_LEAD_SECONDS", -delays._IGNORED_WAIT_SECONDS)  # saves the wait for the lead
    app = app_of(url, target := Target("a"))
    await store(app, sql, [1], delay=0.3)
    await store(app, sql, [2], delay=6000)
    await asyncio.sleep(0.3)
    async with app.running():
        await eventually(lambda: len(target.got) == 2)
    assert target.got[0].delay == 0.001, "with a key, it stays behind earlier delayed ones"
    assert 5000 < target.got[1].delay <= 5999.7


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("kafka://localhost", "kafka://u:secret@127.0.0.1:9092?linger=0.1&sasl=PLAIN", True),
        ("kafka://a,b,c", "kafka://C:9092,a", True),
        ("kafka://a", "kafka://a:9093", False),
        ("amqp://localhost", "amqp://u:secret@[::1]:5672/%2F", True),
        ("amqp://a/one", "amqp://a?vhost=one", True),
        ("amqp://a/one", "amqp://a/two", False),
        ("postgres://u:secret@a/shop?poll=2", "postgresql:///shop?host=a&port=5432&password=secret", True),
        ("postgres:///shop?host=/one", "postgres:///shop?host=/two", False),
        ("postgres://a/shop", "postgres://a/shop?schema=other", False),
    ],
)
def test_spellings_of_a_broker(one, other, same):
    addresses = normalize_aliases([one, other])
    assert same_broker(*addresses) is same
    assert normalize_aliases(addresses) == addresses, "a reported address can be used as an alias"
    assert "secret" not in "".join(addresses)


@pytest.mark.parametrize("aliases", ["web", [1], ["kafak://u:secret@a"]])
def test_wrong_aliases(aliases):
    with pytest.raises(ExceptionGroup, match="aliases") as caught:
        app_of("postgres://localhost/shop", None, aliases=aliases).build()
    assert "secret" not in str(caught.value)
