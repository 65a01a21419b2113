"""The log records that a handler writes carry its subscriber and its message."""

import asyncio
import json
import logging

import pytest

from streamfw import App, Batch, SharedCommit, subscriber
from streamfw.observe import JsonFormatter, TextFormatter
from tests.helpers import eventually, pumps_of

from .logging_handlers import in_a_process

log = logging.getLogger("shop")


async def run(handler, count=2, broker="memory://"):
    async with App(handler, name="default", broker=broker).running() as app:
        await asyncio.gather(*(app.publish("orders", order, message_id=f"m{order}") for order in range(count)))
        await eventually(lambda: pumps_of(app)[0].counters.acked == count)


def ids(caplog):
    return [(one.getMessage(), getattr(one, "message_id", None)) for one in caplog.records if one.name == "shop"]


@pytest.mark.parametrize("options", [{}, {"task_per_message": True}, {"transactional": True, "commit": SharedCommit()}])
async def test_in_the_handler_and_in_what_it_awaits(options, caplog, tmp_path):
    async def write(order):
        log.warning("%d", order)

    @subscriber("orders", **options)
    async def ship(order: int):
        await write(order)
        await asyncio.create_task(write(order))
        await asyncio.gather(write(order))
        await asyncio.wait_for(write(order), 60)
        await asyncio.to_thread(log.warning, "%d", order)
        async with asyncio.TaskGroup() as group:
            group.create_task(write(order))

    await run(ship, 3, f"sqlite:///{tmp_path}/queue.db" if "commit" in options else "memory://")
    assert sorted(ids(caplog)) == [(str(order), f"m{order}") for order in range(3) for _ in range(6)]


@pytest.mark.parametrize("options", [{}, {"task_per_message": True}, {"transactional": True, "commit": SharedCommit()}])
async def test_a_task_that_outlives_its_handler_is_not_blamed_on_the_next_message(options, caplog, tmp_path):
    tasks, second = [], asyncio.Event()

    async def write():
        log.warning("late")

    async def later():
        await second.wait()
        await write()
        await asyncio.gather(write())
        await asyncio.to_thread(log.warning, "late")

    @subscriber("orders", **options)
    async def ship(order: int):
        if order == 0:
            tasks.append(asyncio.create_task(later()))
        else:
            second.set()
            await tasks[0]

    await run(ship, 2, f"sqlite:///{tmp_path}/queue.db" if "commit" in options else "memory://")
    assert ids(caplog) == [("late", None)] * 3


async def test_the_first_record_of_a_blocking_handler_may_come_late(caplog):
    @subscriber("orders", workers=1)
    def ship(order: int):
        if order == 2:
            log.warning("rare")

    await run(ship, 3)
    assert ids(caplog) == [("rare", "m2")]


async def test_the_formats_of_a_thread_and_its_own_fields(caplog):
    @subscriber("orders")
    def ship(order: int):
        log.warning("packed")
        log.warning("own", extra={"message_id": "mine"})

    await run(ship, 1)
    log.warning("outside", extra={"subscriber": "ann@example.org"})
    packed, own, outside = (one for one in caplog.records if one.name == "shop")
    assert TextFormatter().format(packed).endswith("ship('orders'), message m0] packed")
    fields = json.loads(JsonFormatter().format(packed))
    assert (fields["message"], fields["message_id"], fields["subscriber"]) == ("packed", "m0", packed.subscriber)
    assert logging.Formatter("%(message_id)s %(message)s").format(packed) == "m0 packed"
    assert own.message_id == "mine"
    assert TextFormatter().format(outside).endswith("WARNING shop outside")


async def test_a_batch(caplog):
    @subscriber("orders", batch=Batch(7, wait=60))
    async def ship(orders: list[int]):
        log.warning("packed")

    await run(ship, 7)
    (record,) = (one for one in caplog.records if one.name == "shop")
    assert (record.message_ids, record.message_count) == (["m0", "m1", "m2", "m3", "m4"], 7)
    assert TextFormatter().format(record).endswith("message m0 and 6 more] packed")


@pytest.mark.slow
async def test_a_child_process(capfd):
    await run(in_a_process)
    text = capfd.readouterr().err
    assert all(f"shop [in_a_process('orders'), message m{order}] order {order}" in text for order in range(2))
