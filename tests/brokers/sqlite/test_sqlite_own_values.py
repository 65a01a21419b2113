"""Values on their way into and out of a table of the service, and those that it cannot take."""

from datetime import UTC, datetime, timedelta
from uuid import UUID

import msgspec
import pydantic
import pytest

from streamfw import TOMBSTONE, App, subscriber
from streamfw.errors import BrokerRefused, Rejected
from streamfw_sqlite import QueueTable
from tests.helpers import eventually

LEASED = {"id": "id", "leased_until": "until"}


async def test_columns_become_the_types_of_the_handler(file):
    owner = UUID(int=7)
    file.script(f"""
        create table job (id integer primary key, until text, owner blob, raw blob, tags text, note text,
            score real);
        insert into job values (1, null, x'{owner.hex}', 'text in a blob', '["a", "b"]', '[12]', 9e999)""")

    class Job(msgspec.Struct):
        owner: UUID
        raw: bytes
        tags: list[str]
        note: str | list[str] | None
        score: float

    app, seen = App(broker=file.broker()), []

    @app.subscriber(QueueTable("job", id=["id"], leased_until="until"))
    async def work(job: Job):
        seen.append(job)

    async with app.running():
        await eventually(lambda: seen)
    assert seen == [Job(owner, b"text in a blob", ["a", "b"], "[12]", float("inf"))]


async def test_a_text_that_is_no_time_makes_a_dead_letter_and_holds_up_nothing(file):
    file.script("""
        create table job (id integer primary key, until text, took bigint, at datetime);
        insert into job (id, took, at) values (1, 1000000, 'never'), (2, 2000000, '2025-01-31 12:00:00')""")

    class Job(msgspec.Struct):
        took: timedelta
        at: datetime

    app, seen = App(broker=file.broker()), []

    @app.subscriber(QueueTable("job", **LEASED))
    async def work(job: Job):
        seen.append(job)

    async with app.running():
        await eventually(lambda: not file.rows("select id from job"))
        (letter,) = await (await app.connection().dead_letters("job.dead")).list()
    assert seen == [Job(timedelta(seconds=2), datetime(2025, 1, 31, 12, tzinfo=UTC))]
    assert "$.at" in letter.headers["streamfw-error"]


async def test_what_a_table_cannot_take_is_rejected_with_the_reason(file):
    file.script("create table job (id integer primary key, until text, at datetime, due integer, headers text)")
    table = QueueTable("job", **LEASED, due="due", headers="headers", where="0")

    class Job(pydantic.BaseModel):
        at: datetime

    @subscriber(table)
    async def work(job: Job): ...

    async with App(work, broker=file.broker()).running() as app:
        for payload, text in (
            (TOMBSTONE, "a tombstone is no row"),
            (b"\xff", "it must be an object with fields"),
        ):
            with pytest.raises(Rejected, match=text):
                await app.publish("job", payload, key="k" if payload is TOMBSTONE else None)
        await app.publish("job", Job(at=datetime(2025, 1, 31, 12, tzinfo=UTC)))
    assert [at[:19] for at in file.column("select at from job")] == ["2025-01-31 12:00:00"]


async def test_creating_groups_checks_the_table(file):
    @subscriber(QueueTable("job", **LEASED))
    async def work(job: dict): ...

    app = App(work, broker=file.broker())
    file.script("create table job (id integer primary key)")
    with pytest.raises(BrokerRefused, match="until"):
        await app.create_groups()
    file.script("alter table job add column until text")
    (group,) = await app.create_groups()
    assert group.name == "job"


async def test_a_query_that_lacks_a_column_of_the_message_is_refused(file):
    file.script(
        "create table job (id integer primary key, until text, body text); insert into job values (1, null, '1')"
    )

    @subscriber(QueueTable("job", **LEASED, payload="body", query="select id from claimed"))
    async def work(number: int): ...

    with pytest.raises(BrokerRefused, match="query="):
        async with App(work, broker=file.broker()).running() as app:
            await eventually(lambda: app.health().error)
    assert file.column("select id from job") == [1]
