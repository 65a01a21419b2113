"""An outbox in the log itself: ``Outbox(emit=True)``."""

from typing import Annotated, Any

import asyncpg
import pytest

from streamfw import App, Message, Publisher, UnitConnection, subscriber
from streamfw.administration import Administration
from streamfw.component import Component
from streamfw.errors import BuildError, PublishError, Unroutable
from streamfw.outbox import Outbox
from streamfw.outcome import Backoff
from streamfw_postgres import PostgresBroker
from streamfw_postgres.outbox import slot_health
from tests.helpers import eventually
from tests.services.postgres import Postgres

# Only in the matrix: another version.
pytestmark = [pytest.mark.slow, pytest.mark.cases("repetition", server="database15")]

QUICK = Backoff(first=0.01, max=0.1)


def _outbox(server: Postgres, **options: Any) -> Outbox:
    return Outbox("db", emit=True, group=server.database, backoff=QUICK, **options)


def _brokers(server: Postgres) -> dict[str, Any]:
    return {"default": "memory://", "db": PostgresBroker(server.dsn, auto_migrate=True)}


async def test_messages_are_sent_after_the_commit(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    received: list[Message] = []

    @subscriber("orders", broker="db", transactional=True, attempts=1)
    async def handle(order: int, db: Annotated[Any, UnitConnection]) -> None:
        await app.publish("placed", order, key=f"customer {order % 3}", headers={"tenant": "shop"})
        await db.execute("insert into public.orders values ($1, 'tea')", order)
        if order % 5 == 0:
            raise ValueError("no tea")

    @subscriber("placed", attempts=1)
    async def placed(message: Message) -> None:
        received.append(message)

    app = App(handle, placed, name="default", brokers=_brokers(server), outbox=_outbox(server))
    async with app.running():
        for order in range(50):
            await app.publish("orders", order, broker="db")
        await eventually(lambda: len(received) >= 40)
        await eventually(lambda: sql.fetchval("select count(*) = 40 from orders"))
        async with sql.transaction():
            await app.publish("placed", 100, using=sql, message_id="mine")
        await eventually(lambda: len(received) == 41)
        assert await sql.fetchval("select count(*) = 0 from streamfw.consumer where queue = 'outbox.default'")
        assert [one.counters["acked"] for one in app.snapshot().subscribers if ".to-" in one.where] == [0]
    assert sorted(int(one.body) for one in received) == [*(n for n in range(50) if n % 5), 100]
    assert received[-1].message_id == "mine"
    assert all(one.headers["tenant"] == "shop" and one.key == f"customer {int(one.body) % 3}" for one in received[:-1])


async def test_a_publish_is_refused_while_nobody_could_read_it(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    """Messages before the slot exists would be lost."""
    events = Publisher[int]("placed", allow_unroutable=True)
    app = App(brokers=_brokers(server), outbox=_outbox(server, relay=False, always=True), publishers=[events])
    async with app.running():
        with pytest.raises(Unroutable, match=r"replication slot .* is missing"):
            await app.publish("placed", 1)
        with pytest.raises(Unroutable, match=r"replication slot .* is missing"):
            await events.publish(1)
        transaction = sql.transaction()
        await transaction.start()
        with pytest.raises(PublishError, match="is missing"):
            await app.publish("placed", 1, using=sql)
        assert await sql.fetchval("select 1") == 1, "the transaction can be used"
        await transaction.rollback()


async def test_a_named_slot_that_is_dropped_under_an_app_that_only_publishes(
    server: Postgres, sql: asyncpg.Connection[Any], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(slot_health, "PRIMARY_POLL_INTERVAL", 0.02)
    received: list[int] = []

    @subscriber("placed")
    async def placed(order: int) -> None:
        received.append(order)

    slot = f"own_{server.database}"
    brokers = _brokers(server) | {"default": f"memory://{slot}"}
    relay = App(placed, brokers=brokers, outbox=_outbox(server, slot=slot, max_retained=2**40))
    web = App(brokers=brokers | {"db": server.dsn}, outbox=_outbox(server, slot=slot, relay=False, always=True))
    async with App(brokers=brokers, outbox=_outbox(server)).running():
        pass
    async with relay.running():
        assert "its former slot" in caplog.text
        assert relay.health().components["outbox_slots"].ok
    async with web.running():
        await web.publish("placed", 1)
        async with relay.running():
            await eventually(lambda: received == [1])
        assert web.health().ok
        await sql.execute("select pg_drop_replication_slot($1)", slot)
        await eventually(lambda: not web.health().ok)
        assert f"slot '{slot}' is missing" in web.health().components["outbox_slots"].detail
        with pytest.raises(Unroutable, match="is missing"):
            await web.publish("placed", 2)


async def test_no_commit_is_behind_the_slot_after_a_stop(database: Postgres) -> None:
    """``pg_upgrade`` demands that. A waiting message stays."""
    sql = await database.connect()
    behind = """
    select count(*) from pg_replication_slots
    where database = current_database() and confirmed_flush_lsn < $1::text::pg_lsn"""
    written: list[str] = []

    class Last(Component):
        async def close(self) -> None:
            if written:
                await app.publish("placed", 1)
            await sql.execute("select pg_logical_emit_message(true, 'of another program', '')")
            written.append(await sql.fetchval("select pg_current_wal_flush_lsn()::text"))

    app = App(brokers=_brokers(database), outbox=_outbox(database, always=True), components=[Last()])
    try:
        for slots_behind in (0, 1):
            async with app.running():
                pass
            assert await sql.fetchval(behind, written[-1]) == slots_behind
    finally:
        await sql.close()


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"failover": True}, "failover= belongs to a replication slot"),
        ({"emit": True, "relay": False, "slot": "A b"}, r"Outbox\(slot='A b'\): up to 63"),
        ({"emit": True, "failover": "no"}, "True or False"),
    ],
)
def test_wrong_options_of_the_slot(options: dict[str, Any], text: str) -> None:
    app = App(brokers={"default": "memory://", "db": "postgres://localhost/shop"}, outbox=Outbox("db", **options))
    with pytest.raises(ExceptionGroup) as caught:
        app.build()
    assert caught.group_contains(BuildError, match=text)


async def test_what_another_program_has_written_becomes_a_dead_letter(
    server: Postgres, sql: asyncpg.Connection[Any]
) -> None:
    received: list[int] = []

    @subscriber("placed")
    async def placed(order: int) -> None:
        received.append(order)

    app = App(placed, brokers=_brokers(server), outbox=_outbox(server, always=True))
    async with app.running():
        await sql.fetchval("select pg_logical_emit_message(true, 'outbox.default', 'something else')")
        await app.publish("placed", 1)
        await eventually(lambda: received == [1])
        async with PostgresBroker(server.dsn).connect() as connection:
            (letter,) = await eventually((await Administration.of(connection).dead_letters("outbox.default.dead")).list)
        assert letter.body == b"something else"
