"""`TestApp` with a service's own tables: the same tests in memory and on each database."""

import uuid
from typing import Annotated

import msgspec
import pytest

from streamfw import App, DeadLetter, Message, Publisher, QueueTable, Retry, subscriber
from streamfw.codec import MsgpackCodec
from streamfw.errors import Rejected, Unsupported
from streamfw.testing import TestApp

from .kit import Job, NewJob, jobs


@pytest.mark.sampled
@pytest.mark.cases("repetition", db="postgres")
@pytest.mark.parametrize("live", [False, True])
async def test_rows_are_messages_with_any_codec(db, form, live):
    table, seen = jobs(form), []

    @subscriber("orders")
    async def take(n: int, queue: Annotated[Publisher[NewJob], table]) -> None:
        await queue.publish(NewJob(n), key="k")

    @subscriber(table)
    async def handle(job: Job, message: Message) -> None:
        seen.append((job, message.key))
        if job.n == 3:
            raise DeadLetter("three")

    app = App(take, handle, name="default", broker=db.broker(routes={"mail.*": table}), codec=MsgpackCodec())
    async with TestApp(app, live=live, timeout=60) as tb:
        await tb.publish("orders", 1)
        await tb.settle()
        await tb.publish("mail.eu", {"n": 2, "customer": "c"})
        await tb.publish("job", NewJob(3))
        await tb.publish("job", NewJob(4), delay=3600)
        await tb.settle()
        assert seen == [(Job(1, 1), "k"), (Job(2, 2), "c"), (Job(3, 3), None)]
        with pytest.raises(Rejected, match="priority="):
            await tb.publish("job", NewJob(5), priority=1)
        with pytest.raises(Rejected, match="an object"):
            await tb.publish("job", 5)
        with pytest.raises(Unsupported):
            await app.cancel("job", message_id="job:4")
    tb.assert_published("job", NewJob(1), times=1)
    assert [one.value.n for one in tb.dead_letters(handle, NewJob)] == [3]
    assert await db.count("job") == 4 * live


@pytest.mark.sampled
async def test_settle_waits_for_rows_of_other_programs_but_not_for_retries(db, form):
    ordered_by = None if form == "rowlock" else "key"

    @subscriber(jobs(form, due=None), ordered_by=ordered_by)
    async def handle(job: Job) -> Retry | None:
        return Retry(3600) if job.n == 1 else None

    async with TestApp(App(handle, broker=db.broker()), live=True, timeout=60) as tb:
        await db.fill(20, lambda n: n % 2)
        await tb.settle()
        assert await db.count("job where done_at is not null") == (10 if ordered_by else 19)


async def test_memory_fills_the_status():
    @subscriber(QueueTable("t", id="id", status="state", status_pending="new"))
    async def handle(row: msgspec.defstruct("Row", [("state", str)])) -> None: ...

    async with TestApp(App(handle, broker="postgres://127.0.0.1:1/none")) as tb:
        await tb.publish("t", {})
        await tb.settle()
    assert [one.value.state for one in tb.assert_acked(handle)] == ["new"]


async def test_memory_uses_configured_routes_and_reports_missing_columns(tmp_path):
    config = tmp_path / "streamfw.toml"
    config.write_text(
        '[brokers.default]\nurl = "postgres://127.0.0.1:1/none"\nroutes = { mail = { table = "t", id = "id" } }\n'
    )
    row = msgspec.defstruct("Row", [("id", uuid.UUID)])

    async def handle(job): ...

    async def limited(job: dict) -> None: ...

    handle.__annotations__ = {"job": row}
    async with TestApp(App(subscriber(QueueTable("t", id="id"))(handle), config=config)) as tb:
        await tb.publish("mail", {})
        await tb.settle()
    assert [one.value for one in tb.assert_acked(handle)] == [row(uuid.UUID(int=1))]
    with pytest.raises(ExceptionGroup, match="attempts=3 needs a column"):
        await TestApp(App(subscriber(QueueTable("t", id="id"), attempts=3)(limited))).__aenter__()
