"""Promises about the copies that an outbox and `Tracked` send."""

import pytest

from streamfw import Batch, DeadLetter, Drop, Message
from streamfw.administration import Administration
from streamfw.outbox import Outbox, Tracked
from streamfw.unit_of_work import after_commit
from tests.helpers import eventually, pumps_of

from .cell import CELLS, cells, refusal
from .forms import FORMS
from .shop import Shop

IN_DATABASES = [
    name for name in CELLS if FORMS[name.partition("-")[0]].server in ("sqlite", "postgres", "mysql")
    and not refusal(name, "transactions")
]  # fmt: skip
# Changes of tables are not published, and the others have a store of their own.
TRACKABLE = [name for name in CELLS if not name.startswith(("postgres_wal", "stored_"))]


@pytest.mark.slow
@pytest.mark.parametrize("batch", [False, True], ids=["single", "batch"])
@cells("sqlite_lease-none sqlite_own-key postgres_rowlock-none", among=IN_DATABASES)
async def test_each_publish_through_an_outbox_takes_effect_once(cell, batch):
    shop, failed = Shop(cell), set()

    async def book(numbers):
        await after_commit(lambda: shop.got.extend(numbers))
        if 3 in numbers and not failed:
            failed.add(3)
            raise ValueError("a rollback leaves no mark")

    async def one(number: int) -> None:
        await book([number])

    async def many(numbers: list[int]) -> None:
        await book(numbers)

    handler = shop.subscriber(transactional=True, batch=Batch(4) if batch else None)(many if batch else one)
    async with shop.app(handler).running():
        pass
    async with shop.app(outbox=Outbox("own", always=True, relay=False)).running() as sender:
        for number, identity in ((1, "same"), (2, "same"), (3, None)):
            await sender.publish(shop.name, number, key="a", message_id=identity)
    shop.sql("create table stored as select * from streamfw_message")
    for _ in range(2):  # like a relay that dies before it has removed its rows
        shop.sql("insert or replace into streamfw_message select * from stored")
        async with shop.app(outbox=Outbox("own")).running():
            await eventually(lambda: shop.count("message") == 0)
    async with shop.app(handler).running() as app:
        await eventually(lambda: sum(pump.counters.acked for pump in pumps_of(app)) == 6)
    assert sorted(shop.got) == [1, 2, 3]


@pytest.mark.slow
@cells("sqlite_lease-key redis-none rabbit_quorum-key", among=TRACKABLE)
async def test_a_copy_of_a_finished_tracked_message_does_not_run(cell):
    shop, tracked = Shop(cell), Tracked("own", [cell.site.name], again=1)
    endings = {3: Drop(), 4: DeadLetter("broken")}

    @shop.subscriber(middleware=[tracked])
    async def handle(number: int, message: Message) -> None:
        shop.got.append(number)
        if number in endings:
            raise endings.pop(number)

    async with shop.app(handle).running():
        pass
    async with shop.app(publish_middleware=[tracked]).running() as sender:
        for number, identity in ((1, "same"), (2, "same"), (3, None), (4, None)):
            await sender.publish(shop.name, number, key="a", message_id=identity)
        first = shop.sql("select max(due) from streamfw_tracked")[0][0]
        await eventually(lambda: shop.sql("select min(due) from streamfw_tracked")[0][0] > first)
    async with shop.app(handle).running() as app:
        await app.publish(shop.name, 5, key="a")
        await eventually(lambda: 5 in shop.got)
        assert shop.got == [1, 2, 3, 4, 5]
        await eventually(lambda: shop.count("tracked") == 0)
        if cell.form != "rabbit_stream":  # a stream refuses a requeue
            await cell.until("the dead letter", lambda: _requeued(app), tick=0.3)
            await eventually(lambda: shop.got == [1, 2, 3, 4, 5, 4])


async def _requeued(app):
    letters = await Administration.of(app.connection()).dead_letters(
        app.build().subscribers[0].subscription.dead_letter
    )
    if not await letters.list():
        return False
    await letters.requeue()
    return True
