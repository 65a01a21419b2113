"""Change data capture: from Postgres to other brokers."""

import asyncio
import datetime as dt
import json
import random
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import asyncpg
import msgspec
import pytest

from streamfw import App, Message, subscriber
from streamfw.change import Change
from streamfw.debezium import DebeziumEnvelope
from streamfw.errors import PublishError, Unavailable
from streamfw.memory import MemoryBroker
from streamfw_postgres import PostgresBroker, migrate
from streamfw_postgres.capture import Envelope, capture
from tests.brokers.kafka.kafka_kit import new_name, read
from tests.helpers import PATIENCE, eventually
from tests.services.kafka import Kafka
from tests.services.postgres import Postgres, free_port

pytestmark = [pytest.mark.postgres, pytest.mark.usefixtures("migrated")]


class Order(msgspec.Struct):
    id: int
    item: str
    at: Any = None


@pytest.fixture
async def sql(database: Postgres) -> AsyncIterator[asyncpg.Connection[Any]]:
    connection = await database.connect()
    await connection.execute("create table orders (id int primary key, item text not null, at timestamp)")
    try:
        yield connection
        free = (
            "select pg_drop_replication_slot(slot_name) from pg_replication_slots where database = current_database()"
        )
        await eventually(lambda: connection.fetch(f"{free} and not active"))
    finally:
        await connection.close()


@pytest.mark.sampled
@pytest.mark.kafka
@pytest.mark.parametrize("envelope", ["change", "row", "cloudevents", "debezium"])
async def test_changes_reach_kafka(
    database: Postgres, sql: asyncpg.Connection[Any], kafka: Kafka, envelope: Envelope
) -> None:
    prefix = new_name()
    topic = await kafka.create_topic(f"{prefix}.orders", partitions=3)
    await migrate(PostgresBroker(database.dsn))
    await sql.execute("insert into orders values (0, 'old', '2026-12-22 12:00')")
    app = capture(
        PostgresBroker(database.dsn, auto_migrate=True),
        kafka.url,
        ["orders"],
        name=prefix + ".{table}",
        envelope=envelope,
        snapshot=True,
        group=database.database,
    )
    async with app.running():
        await eventually(lambda: sql.fetchval("select finished from streamfw.table_copy"))
        await sql.execute("insert into orders select g, 'tea' from generate_series(1, 500) g")
        await sql.execute("update orders set item = 'milk' where id = 7")
        await sql.execute("update orders set id = 1000 where id = 7")
        await sql.execute("delete from orders where id = 1000")
        expected = {"change": 504, "cloudevents": 504, "row": 505, "debezium": 507}[envelope]

        async def all_there() -> list[Any] | None:
            found = await read(kafka, topic)
            return found if len(found) >= expected else None

        records = await eventually(all_there)
    assert records is not None
    assert len(records) == expected
    key = b'{"id":%d}' if envelope == "debezium" else b"%d"
    seventh = [record.value for record in records if record.key == key % 7]
    moved = [record.value for record in records if record.key == key % 1000]
    if envelope == "change":
        changes = [msgspec.json.decode(value, type=Change[Order]) for value in seventh]
        assert [(one.operation, one.after) for one in changes] == [
            ("insert", Order(7, "tea")),
            ("update", Order(7, "milk")),
        ]
        changes = [msgspec.json.decode(value, type=Change[Order]) for value in moved]
        assert [(one.operation, one.key) for one in changes] == [("update", {"id": 7}), ("delete", {"id": 1000})]
    elif envelope == "row":
        assert [value and json.loads(value)["item"] for value in seventh] == ["tea", "milk", None]
        assert [value and json.loads(value) for value in moved] == [{"id": 1000, "item": "milk", "at": None}, None]
    elif envelope == "cloudevents":
        events = [json.loads(value) for value in seventh]
        assert [event["type"] for event in events] == ["streamfw.insert", "streamfw.update"]
        assert events[1]["data"]["after"] == {"id": 7, "item": "milk", "at": None}
    else:
        decode = DebeziumEnvelope().decoder(Change[Order])
        assert seventh.pop() is None is moved.pop()
        assert [decode(value).operation for value in seventh] == ["insert", "update", "delete"]
        assert [decode(value).operation for value in moved] == ["insert", "delete"]
        (old,) = [json.loads(record.value) for record in records if record.key == key % 0]
        noon = dt.datetime(2026, 12, 22, 12, tzinfo=dt.UTC).timestamp()
        assert (old["op"], old["after"]["at"]) == ("r", noon * 1e6), "microseconds"


@pytest.mark.kafka
async def test_a_refused_topic_makes_no_dead_letters(database, sql, kafka):
    prefix = new_name()
    topic = await kafka.create_topic(f"{prefix}.Order_Items")
    await sql.execute('create table "Order Items" (id int primary key)')
    places = PostgresBroker(database.dsn, auto_migrate=True), kafka.url, ['"Order Items"']
    options = {"name": prefix + ".{table}", "group": database.database}
    async with capture(*places, **options).running() as app:
        await sql.execute('insert into "Order Items" values (1)')
        await eventually(lambda: f"{prefix}.Order Items" in repr(app.health()) and not app.health().ok)
    assert await sql.fetchval("select count(*) from streamfw.message") == 0
    async with capture(*places, envelope="debezium", **options).running():
        assert [one.key for one in await eventually(lambda: read(kafka, topic))] == [b'{"id":1}']


@pytest.mark.slow
async def test_the_order_survives_failures(
    database: Postgres, sql: asyncpg.Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broker without tombstones gets null for a delete. Whoever applies the rows in order has the table."""
    copy: dict[str, Any] = {}

    @subscriber("orders", workers=1)
    async def follow(message: Message) -> None:
        assert message.key is not None
        copy[message.key] = json.loads(message.body)

    forward, chance = App.forward, random.Random(7)

    async def unreliably(self: App, messages: Any, **options: Any) -> list[PublishError | None]:
        answers = await forward(self, messages, **options)
        return [(chance.random() < 0.05 and Unavailable("no", name="orders", message_id="")) or one for one in answers]

    monkeypatch.setattr(App, "forward", unreliably)
    source = PostgresBroker(database.dsn, auto_migrate=True)
    target = MemoryBroker("memory://")
    app = capture(source, target, ["orders"], envelope="row", group=database.database, batch=20)
    async with App(follow, broker=target).running(), app.running():
        for turn in range(100):
            await sql.execute("insert into orders values ($1, 'tea')", turn)
            await sql.execute("update orders set item = $2 where id = $1 / 2", turn, f"{turn}")
            await sql.execute("update orders set id = id + 1000 where id = $1 - 3", turn)
        await sql.execute("delete from orders where id % 5 = 0")
        rows = {str(row["id"]): row["item"] for row in await sql.fetch("select * from orders")}
        await eventually(lambda: {key: row["item"] for key, row in copy.items() if row is not None} == rows)


@pytest.mark.long
def test_from_a_file(database: Postgres, tmp_path: Path) -> None:
    """Without any code."""

    async def prepare() -> None:
        connection = await database.connect()
        await connection.execute("create table orders (id int primary key, item text not null)")
        await connection.close()

    asyncio.run(prepare())
    file = tmp_path / "capture.toml"
    file.write_text(f"""
source = "{database.dsn}"
target = "{database.dsn}"
tables = ["orders"]
name = "changes.{{table}}"
group = "{database.database}"
""")
    port = free_port()
    command = [sys.executable, "-m", "streamfw.cli", "capture", str(file), "--create", "--http", f"127.0.0.1:{port}"]
    seen: list[int] = []

    @subscriber("changes.orders")
    async def see(message: Message) -> None:
        seen.append(json.loads(message.body)["after"]["id"])

    async def follow() -> None:
        async with App(see, name="default", broker=PostgresBroker(database.dsn, auto_migrate=True)).running():
            connection = await database.connect()
            # A slot is also active while it is being created, and rows of that time are not in it.
            made = "active and confirmed_flush_lsn is not null"
            slots = f"select {made} from pg_replication_slots where database = current_database()"
            await eventually(lambda: connection.fetchval(slots))
            await connection.execute("insert into orders select g, 'tea' from generate_series(1, 20) g")
            await eventually(lambda: sorted(seen) == list(range(1, 21)))
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET /health/ready HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert b" 200 " in await reader.readline()
            writer.close()
            await connection.close()

    async def drop() -> None:
        connection = await database.connect()
        sql = "select pg_drop_replication_slot(slot_name) from pg_replication_slots where database = current_database()"
        await connection.execute(sql)
        await connection.close()

    process = subprocess.Popen(command, stderr=subprocess.PIPE)
    try:
        asyncio.run(follow())
    finally:
        process.send_signal(signal.SIGTERM)
        _, said = process.communicate(timeout=PATIENCE)
    assert process.returncode == 0, said.decode()
    asyncio.run(drop())


def test_mistakes() -> None:
    with pytest.raises(ValueError, match="one of change, row"):
        capture("memory://", "memory://", ["orders"], envelope="xml")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="a list of names is needed"):
        capture("memory://", "memory://", "orders")
    with pytest.raises(ValueError, match=r"no other placeholder than \{table\} is needed"):
        capture("memory://", "memory://", ["orders"], name="{schema}.{table}")


@pytest.mark.sampled
@pytest.mark.parametrize("envelope", ["change", "row", "cloudevents", "debezium"])
async def test_all_rows_of_a_transaction_have_the_same_form(
    database: Postgres, sql: asyncpg.Connection[Any], envelope: Envelope
) -> None:
    """The first one is the template for the others."""
    bodies: list[Any] = []

    await sql.execute("""
create table thing (id int primary key, "50% off" text, a bigint, b bool, c numeric, d float8, e float8, f jsonb,
  g json, h timestamptz, i timestamp, j date, k time, l interval, m uuid, n bytea, o text[], p int[],
  q text, r varchar)""")
    source = PostgresBroker(database.dsn, auto_migrate=True)
    app = capture(source, "memory://", ["thing"], envelope=envelope, group=database.database)

    @app.subscriber("thing", broker="target")
    async def take(message: Message) -> None:
        bodies.append(msgspec.json.decode(message.body))

    async with app.running():
        values = """'"%b" \\ é', -5, true, 1.50, 1.5, 'NaN', '{"x": [1, 2.5e10]}', '{"y":  null}',
          '2026-12-22 12:00:00.5+01', '2026-12-22 12:00', '2026-12-22', '12:00', '1 mon 2 days 3 hours',
          '6b2abf3a-e155-4c51-9b00-eaad28001234', '\\x00ff', '{a,"b c",null}', '{1,2}', null, ''"""
        await sql.execute(f"insert into thing select g, {values} from generate_series(1, 4) g")
        await eventually(lambda: len(bodies) == 4)
    texts = [msgspec.json.encode(_without_identity(body)) for body in bodies]
    assert texts[1:] == texts[:1] * 3


def _without_identity(body: Any) -> Any:
    """Replace what differs between the rows."""
    if isinstance(body, dict):
        own = ("lsn", "sequence") if "connector" in body else ("id", "subject")
        return {name: _without_identity(value) for name, value in body.items() if name not in own}
    return body
