"""A removal, or the end of a pause, concerns one group of one name."""

from itertools import product

from streamfw import App, Retry, Router
from streamfw.administration import Administration, Discarding, Retrying
from streamfw.broker import Subscription
from streamfw.contracts.administration import Removal
from tests.helpers import eventually
from tests.local_brokers import add_groups, waiting

HOUR = 3600
PLACES = list(product(["orders", "returns"], ["billing", "shipping"]))


async def test_a_removal_goes_through_all_pages_of_its_group(local_url, monkeypatch):
    monkeypatch.setattr("streamfw.brokerkit.sql.removal.PORTION", 2)
    monkeypatch.setattr("streamfw_postgres.admin.removal._ROWS_PER_PORTION", 2)
    ids = ["c1", "a1", "a2", "a3", "b", "b1", "b", "c2", "c3", "c4"]
    steps = [
        (Removal(prefix="a"), ["a1", "a2", "a3"]),
        (Removal(message_id="b"), ["b", "b"]),
        (Removal(), ["b1", "c1", "c2", "c3", "c4"]),
    ]
    async with App(broker=local_url).running() as app:
        for place in PLACES:
            await add_groups(app, *place)
        await add_groups(app, "alone", "billing")  # its rows have no gaps between their ids
        for message_id, name in [*product(ids, ["orders", "returns"]), *product(ids, ["alone"])]:
            await app.publish(name, 1, message_id=message_id, delay=HOUR if message_id in ("a2", "c4") else 0)

        for name, (removal, expected) in product(["orders", "alone"], steps):
            portions = Discarding.of(app.connection()).remove(Subscription(name, "billing"), removal)
            assert sorted([one async for portion in portions for one in portion.message_ids]) == expected
        assert [len(await waiting(app, *place)) for place in PLACES] == [0, 10, 10, 10]
        assert await Administration.of(app.connection()).withdraw("returns", "shipping") == 10
        assert [len(await waiting(app, *place)) for place in PLACES] == [0, 10, 10, 0]


async def test_only_the_named_retries_of_a_group_become_due(local_url):
    async def postpone(order: int) -> Retry:
        return Retry(after=HOUR)

    async def has_attempts(*expected):
        lists = [await Retrying.of(app.connection()).retries(Subscription(*place)) for place in PLACES]
        return tuple({one.message_id: one.attempt for one in retries} for retries in lists) == expected

    router = Router()
    for name, group in PLACES:
        router.subscriber(name, group=group)(postpone)
    untouched = {"a": 2, "b": 2, "c": 2}
    async with App(router, broker=local_url).running() as app:
        await app.publish("orders", 1, message_id="delayed", delay=HOUR)
        for name, message_id in product(["orders", "returns"], "abc"):
            await app.publish(name, 1, message_id=message_id)
        await eventually(lambda: has_attempts(*[untouched] * 4))
        assert await Retrying.of(app.connection()).retry_now(Subscription(*PLACES[0]), ["a", "c", "delayed"]) == 2
        await eventually(lambda: has_attempts({"a": 3, "b": 2, "c": 3}, *[untouched] * 3))
