"""Tables as the migrations of Django and SQLAlchemy create them. A row of the ORM reaches the handler with its values,
and the ORM finds and reads a published one."""

import asyncio
import datetime as dt
import uuid
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import msgspec
import pydantic
import pytest
import sqlalchemy as sa
from django.db import connections, migrations, models
from django.db.migrations.state import ProjectState

from streamfw import App, DeadLetter, Publisher, QueueTable, subscriber
from streamfw.administration import Administration
from streamfw.codec import MsgpackCodec
from tests.services.django import alias_of

VALUES = {
    "ref": uuid.UUID("0f8fad5b-d9cb-469f-a165-70867728950e"),
    "doc": {"a": [1, None, "ü📫"]},
    "word": "a text in JSON",
    "at": dt.datetime(2026, 1, 2, 3, 4, 5, tzinfo=dt.UTC),
    "day": dt.date(2026, 1, 2),
    "clock": dt.time(12, 30),
    "span": dt.timedelta(minutes=5),
    "ages": dt.timedelta(days=400, seconds=1),
    "price": Decimal("12.30"),
    "ratio": 0.25,
    "flag": True,
    "raw": b"\xff\0",
    "note": "it's \\ 📫",
    "big": 2**62,
}
FIELDS = {name: type(value) for name, value in VALUES.items()}
KINDS = {
    "struct": msgspec.defstruct("Row", list(FIELDS.items())),
    "model": pydantic.create_model("Row", **{name: (kind, ...) for name, kind in FIELDS.items()}),
}
ROLES = {"leased_until": "held", "token": "owner", "attempts": "tries", "due": "run_at", "created": "made"}
ROLES |= {"done": "done_at", "error": "why", "status": "state", "status_pending": "new", "status_dead": "failed"}


class Django:
    def __init__(self, db):
        self.alias = alias_of(db.url)
        fields = {
            "id": models.BigAutoField(primary_key=True),
            "ref": models.UUIDField(),
            "doc": models.JSONField(),
            "word": models.JSONField(),
            "at": models.DateTimeField(),
            "day": models.DateField(),
            "clock": models.TimeField(),
            "span": models.DurationField(),
            "ages": models.DurationField(),
            "price": models.DecimalField(max_digits=6, decimal_places=2),
            "ratio": models.FloatField(),
            "flag": models.BooleanField(),
            "raw": models.BinaryField(),
            "note": models.CharField(max_length=20),
            "big": models.PositiveBigIntegerField(),
            "held": models.DateTimeField(null=True),
            "owner": models.UUIDField(null=True),
            "tries": models.PositiveSmallIntegerField(default=0),
            "run_at": models.DateTimeField(auto_now_add=True, db_index=True),
            "made": models.DateTimeField(auto_now_add=True),
            "done_at": models.DateTimeField(null=True),
            "why": models.TextField(blank=True),
            "state": models.CharField(max_length=9, default="new"),
        }
        migration = migrations.Migration("0001_initial", "shop")
        migration.operations = [migrations.CreateModel("Task", list(fields.items()), {"db_table": "task"})]
        with connections[self.alias].schema_editor() as editor:
            state = migration.apply(ProjectState(), editor)
        self.rows = state.apps.get_model("shop", "Task").objects.using(self.alias)

    def add(self):
        self.rows.create(**VALUES)

    def find(self, **equal):
        return [{**row, "raw": bytes(row["raw"])} for row in self.rows.filter(**equal).order_by("id").values()]

    def close(self):
        connections[self.alias].close()


class Alchemy:
    def __init__(self, db):
        driver = {"sqlite": "sqlite", "mysql": "mysql+pymysql", "postgres": "postgresql+psycopg"}[db.name]
        self.engine = sa.create_engine(f"{driver}:{db.url.partition(':')[2]}")
        time, now = sa.DateTime(timezone=True), lambda: dt.datetime.now(dt.UTC) - dt.timedelta(seconds=1)
        types = {"ref": sa.Uuid, "doc": sa.JSON, "word": sa.JSON, "at": time, "day": sa.Date, "clock": sa.Time}
        types |= {"span": sa.Interval, "ages": sa.Interval, "price": sa.Numeric(6, 2), "ratio": sa.Double}
        types |= {"flag": sa.Boolean, "raw": sa.LargeBinary, "note": sa.Unicode(20), "big": sa.BigInteger}
        self.table = sa.Table(
            "task",
            sa.MetaData(),
            sa.Column("id", sa.Integer, primary_key=True),
            *(sa.Column(name, kind, nullable=False) for name, kind in types.items()),
            sa.Column("held", time),
            sa.Column("owner", sa.Uuid),
            sa.Column("tries", sa.SmallInteger, nullable=False, default=0),
            sa.Column("run_at", time, nullable=False, default=now, index=True),
            sa.Column("made", time, nullable=False, default=now),
            sa.Column("done_at", time),
            sa.Column("why", sa.Text, nullable=False, default=""),
            sa.Column("state", sa.Enum("new", "failed", name="stage"), nullable=False, default="new"),
        )
        self.table.metadata.create_all(self.engine)

    def add(self):
        with self.engine.begin() as connection:
            connection.execute(self.table.insert(), VALUES)

    def find(self, **equal):
        with self.engine.connect() as connection:
            rows = connection.execute(self.table.select().filter_by(**equal).order_by("id")).mappings().all()
        return [{name: aware(value) for name, value in row.items()} for row in rows]

    def close(self):
        self.engine.dispose()


def aware(value):
    return value.replace(tzinfo=value.tzinfo or dt.UTC) if isinstance(value, dt.datetime) else value


@pytest.fixture(params=[Django, Alchemy])
def orm(db, request):
    """Calls a method of the ORM in its own thread."""
    if db.name == "mysql":
        db.run("alter database character set utf8mb4")
    with ThreadPoolExecutor(1) as thread:
        made = thread.submit(request.param, db).result()
        yield lambda method, **given: asyncio.wrap_future(thread.submit(getattr(made, method), **given))
        thread.submit(made.close).result()


@pytest.mark.sampled
@pytest.mark.cases("repetition", db="postgres")
@pytest.mark.parametrize("kind", KINDS)
async def test_the_orm_and_the_handler_see_the_same_values(db, orm, kind):
    table, seen = QueueTable("task", id="id", **ROLES), []
    publisher, began = Publisher(table), dt.datetime.now(dt.UTC) - dt.timedelta(seconds=5)

    @subscriber(table)
    async def handle(row: KINDS[kind]) -> DeadLetter | None:
        seen.append({name: getattr(row, name) for name in VALUES})
        assert [one["held"] > began for one in await orm("find") if one["owner"]] == [True]
        return DeadLetter("no") if len(seen) == 1 else None

    async with App(handle, broker=db.broker(), codec=MsgpackCodec(), publishers=[publisher]).running() as app:
        await orm("add")
        await db.has(1, "task where state = 'failed'")
        await publisher.publish(KINDS[kind](**VALUES))
        await db.has(1, "task where done_at is not null")
        assert await (await Administration.of(app.connection()).dead_letters("task.dead")).requeue() == 1
        await db.has(2, "task where done_at is not null")
    assert seen == [VALUES] * 3
    rows = await orm("find", **{name: value for name, value in VALUES.items() if name not in ("doc", "word", "raw")})
    assert [{name: row[name] for name in VALUES} for row in rows] == [VALUES] * 2
    for row in rows:
        assert (row["held"], row["owner"], row["tries"], row["why"], row["state"]) == (None, None, 1, "", "new")
        assert all(began < row[name] < began + dt.timedelta(minutes=10) for name in ("made", "run_at", "done_at"))
