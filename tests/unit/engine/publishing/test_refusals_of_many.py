"""Errors of publishes that are not raised are logged: those of `publish_many`, `forward` and replies."""

import sqlite3
from contextlib import closing
from functools import partial
from typing import Annotated

import pytest

from streamfw import App, Outgoing, Publisher, SyncPublisher, subscriber
from streamfw.errors import Rejected, Unavailable, Unroutable
from streamfw.integrations.sync import SyncApp
from streamfw.outbox import Outbox
from streamfw.util.log_throttle import LogThrottle
from tests.helpers import eventually, pumps_of

PAYLOADS = [1, object(), object()]
TEXT = "publish_many to 'receipts' on broker 'default' failed for 2 of 3 messages: Rejected: "


def refusals(caplog):
    return [one for one in caplog.records if "publish_many to" in one.getMessage()]


async def ship(order: int, out: Annotated[Publisher[object], "receipts"]):
    await out.publish_many(PAYLOADS)


def ship_blocking(order: int, out: Annotated[SyncPublisher[object], "receipts"]):
    out.publish_many(PAYLOADS)


@pytest.mark.parametrize("path", ["plain", "blocking", "transaction", "outbox"])
async def test_a_handler_that_ignores_the_result(path, caplog, tmp_path):
    handler, database = partial(ship_blocking if path == "blocking" else ship), f"sqlite:///{tmp_path}/queue.db"
    options = {"broker": database if path == "transaction" else "memory://"}
    if path == "outbox":
        options = {"brokers": {"default": "memory://", "db": database}, "store": "db", "outbox": Outbox(always=True)}
    async with App(subscriber("orders", transactional=path == "transaction")(handler), **options).running() as app:
        await app.publish_many("orders", range(5))
        await eventually(lambda: any(pump.counters.acked == 5 for pump in pumps_of(app) if "ship" in pump.plan.where))
    (record,) = refusals(caplog)
    assert record.getMessage().startswith(f"{record.subscriber}: {TEXT}")
    assert (record.levelname, record.error_type, "ship" in record.subscriber) == ("WARNING", "Rejected", True)


def test_a_blocking_program_and_its_transaction(caplog, tmp_path):
    with closing(SyncApp(App(broker=f"sqlite:///{tmp_path}/queue.db"))) as events:
        answers = events.publish_many("receipts", PAYLOADS)
        with closing(sqlite3.connect(tmp_path / "queue.db")) as connection, connection:
            connection.execute("begin")
            answers += events.publish_many("invoices", PAYLOADS, using=connection)
    assert [type(one) for one in answers] == [str, Rejected, Rejected] * 2
    assert [one.getMessage().split()[2] for one in refusals(caplog)] == ["'receipts'", "'invoices'"]


async def test_each_type_of_error_gets_a_line_without_passwords_or_line_breaks(caplog):
    async def refuses(message, call_next):
        if message.body == b"2":
            raise Unavailable("amqp://shop:secret@host/ is away\nforged %s" + "x" * 100_000)
        return await call_next(message)

    async with App(broker="memory://", strict_names=True, publish_middleware=[refuses]).running() as app:
        answers = await app.publish_many("100%s", [1, 2, object()])
    assert [type(one) for one in answers] == [Unroutable, Unavailable, Rejected]
    assert [one.error_type for one in refusals(caplog)] == ["Unroutable", "Unavailable", "Rejected"]
    text = refusals(caplog)[1].getMessage()
    assert ("secret" in text, "away\\nforged %s" in text, len(text) < 1500) == (False, True, True)


async def test_a_refusal_of_the_broker_is_logged_and_a_success_is_not(caplog):
    @subscriber("orders")
    async def take(order: int): ...

    async with App(take, broker="memory://", strict_names=True).running() as app:
        await app.publish_many("orders", [1, 2])
        await app.publish_many("misspelt", [1, 2])
    (record,) = refusals(caplog)
    assert "'misspelt' on broker 'default' failed for 2 of 2 messages: Unroutable" in record.getMessage()


async def test_forward_logs_its_errors_by_name(caplog):
    messages = [Outgoing(name=name, body=b"1", message_id="m") for name in ("a", "b", "a")]
    async with App(broker="memory://", strict_names=True).running() as app:
        assert [type(one) for one in await app.forward(messages)] == [Unroutable] * 3
    assert [text.partition(": ")[0] for text in caplog.messages] == [
        "forward to 'a' on broker 'default' failed for 2 of 2 messages",
        "forward to 'b' on broker 'default' failed for 1 of 1 messages",
    ]


@pytest.mark.parametrize(("address", "is_logged"), [("answers", True), ("streamfw.reply.gone", False)])
async def test_a_reply_that_no_queue_takes(address, is_logged, caplog):
    async def unroutable(message, call_next):
        if message.is_reply:
            raise Unroutable("no queue")
        return await call_next(message)

    @subscriber("orders", replies_to=["*"])
    async def answer(order: int) -> int:
        return order

    async with App(answer, broker="memory://", publish_middleware=[unroutable]).running() as app:
        await app.publish_many("orders", [1, 2], reply_to=address)
        await eventually(lambda: pumps_of(app)[0].counters.acked == 2)
    assert [f"no reply to {address!r}, because no queue" in text for text in caplog.messages] == [True] * is_logged


def test_many_names_get_few_lines():
    seldom = LogThrottle()
    assert sum(seldom.record(number) is not None for number in range(1000)) == 101
