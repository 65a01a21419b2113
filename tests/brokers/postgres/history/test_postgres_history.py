"""Queues that remember their finished messages."""

from datetime import timedelta
from typing import Any

import pytest

from streamfw import App, DeadLetter, Drop, Message, Retry, subscriber
from streamfw.administration import MessageHistory
from streamfw.vocabulary.queue_table import Form
from streamfw_postgres import PostgresBroker, Queue
from streamfw_postgres.connection import PostgresConnection
from tests.helpers import eventually
from tests.services.postgres import Postgres

WEEK = timedelta(days=7)


@pytest.mark.sampled
@pytest.mark.cases("slow", form="rowlock")
@pytest.mark.parametrize(
    ("form", "options"),
    [
        ("lease", {}),
        ("lease", {"transactional": True}),
        ("lease", {"ordered_by": "key"}),
        ("rowlock", {}),
        ("rowlock", {"transactional": True}),
        ("rowlock", {"attempts": 3}),
    ],
    ids=str,
)
async def test_each_end_of_a_message_is_remembered(database: Postgres, form: Form, options: dict[str, Any]) -> None:
    seen: list[str] = []

    @subscriber(Queue("jobs", form=form, history=WEEK), workers=4, **options)
    async def work(what: str, message: Message) -> None:
        seen.append(what)
        if what == "retry" and message.attempt == 1:
            raise Retry(0)
        if what in ("drop", "dead"):
            raise Drop if what == "drop" else DeadLetter

    app = App(work, name="shop", broker=PostgresBroker(database.dsn, auto_migrate=True, poll=0.1))
    async with app.running():
        for what in ("done", "retry", "drop", "dead"):
            await app.publish("jobs", what, key=what, message_id=what)
        connection = app.connection()
        assert isinstance(connection, PostgresConnection)

        async def found() -> dict[str | None, tuple[str, int]] | None:
            rows = await MessageHistory.of(connection).history("jobs")
            return {row.message_id: (row.outcome, row.attempt) for row in rows} if len(rows) == 4 else None

        assert await eventually(found) == {
            "done": ("done", 1),
            "retry": ("done", 2),
            "drop": ("dropped", 1),
            "dead": ("dead letter", 1),
        }
        (one,) = await MessageHistory.of(connection).history("jobs", key="done", message_id="done")
        assert one.group == "shop" and one.worker and one.finished_at > one.published_at
    assert len(seen) == 5


@pytest.mark.slow
async def test_days_that_are_over_are_dropped(database: Postgres) -> None:
    @subscriber(Queue("jobs", history=timedelta(days=1)))
    async def work(what: str) -> None: ...

    async with App(work, name="default", broker=PostgresBroker(database.dsn, auto_migrate=True)).running() as app:
        await app.publish("jobs", "one")
        sql = await database.connect()
        count = "select count(*) from streamfw.history"
        await eventually(lambda: sql.fetchval(count))
        parts = "select relname from pg_class where relname ~ '^history_2' and relkind = 'r' order by 1"
        assert len(await sql.fetch(parts)) == 3
        await sql.execute(
            "create table streamfw.history_20200101 partition of streamfw.history "
            "for values from ('2020-01-01') to ('2020-01-02')"
        )
        await sql.execute("select streamfw.keep_history(1)")
        assert len(await sql.fetch(parts)) == 3
        assert await sql.fetchval(count) == 1
        await sql.close()


def test_what_is_refused() -> None:
    @subscriber(Queue("jobs", history=timedelta(hours=1)))
    async def work(what: str) -> None: ...

    with pytest.raises(ExceptionGroup, match="1 to 3,650 days"):
        App(work, broker="postgres://localhost/x").build()


async def test_it_is_not_written_without_being_asked_for(database: Postgres) -> None:
    @subscriber("jobs")
    async def work(what: str) -> None: ...

    async with App(work, name="default", broker=PostgresBroker(database.dsn, auto_migrate=True)).running() as app:
        await app.publish("jobs", "one")
        await eventually(lambda: app.snapshot().subscribers[0].counters["acked"])
    sql = await database.connect()
    try:
        assert await sql.fetchval("select count(*) from streamfw.history") == 0
    finally:
        await sql.close()
