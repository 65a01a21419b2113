"""No legal value is changed, and none stops a table."""

import datetime as dt
import json
from decimal import Decimal
from typing import Any

import msgspec
import pydantic
import pytest

from streamfw import App, Message, subscriber
from streamfw.change import Change
from streamfw.errors import Blocked
from streamfw_postgres import PostgresBroker, Wal
from streamfw_postgres.capture import DebeziumOptions, capture
from streamfw_postgres.envelopes.encoders import PlainEncoders
from tests.brokers.postgres.wal.kit import app_of
from tests.helpers import eventually

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.usefixtures("migrated")]

EXTREME = r"""create table t (id int primary key, a timestamp default 'infinity', b date default '0044-03-15 BC',
  c timestamptz default '20245-01-01', d time default '24:00', e json default '"\ud83d"', f jsonb default '1e5000',
  g interval default 'infinity', h interval default '178000000 years', i int2vector default '1 2',
  j box[] default '{(1,1),(0,0);(2,2),(0,0)}', k numeric default 1e5000, l json[] default array['1e5000'::json],
  m int[] default '[0:1][1:1]={{1},{2}}', n jsonb default '1.123456789012345678')"""


def loads(body):
    return json.loads(body, parse_int=Decimal, parse_float=Decimal)


def capturing(database, **options):
    app = capture(
        PostgresBroker(database.dsn, auto_migrate=True), "memory://", ["t"], group=database.database, **options
    )
    sent = []

    @app.subscriber("t", broker="target", workers=1)
    async def take(message: Message) -> None:
        sent.append((message.key, loads(message.body)))

    return app, sent


@pytest.mark.sampled
@pytest.mark.parametrize("envelope", ["change", "row", "cloudevents", "debezium"])
async def test_extreme_values_are_sent(database, sql, envelope):
    await sql.execute(f"{EXTREME}; insert into t values (1)")
    app, sent = capturing(database, envelope=envelope, snapshot=True)
    async with app.running():
        await eventually(lambda: sent)
        await sql.execute("insert into t values (2), (3); update t set a = a where id = 3")
        await eventually(lambda: len(sent) == 4)
    rows = [body.get("data", body).get("after", body) | {"id": 0} for _, body in sent]
    assert rows == rows[:1] * 4
    assert (Decimal(rows[0]["f"]), Decimal(rows[0]["n"])) == (Decimal("1e5000"), Decimal("1.123456789012345678"))
    assert (len(rows[0]["j"]), rows[0]["m"]) == (2, [[1], [2]])


class Dated(pydantic.BaseModel):
    number: int = pydantic.Field(alias="id")
    a: dt.datetime


async def test_a_value_that_does_not_fit_is_one_dead_letter(database, sql):
    seen, dead = [], []

    @subscriber(Wal("t"), ordered_by="partition")
    async def follow(change: Change[Dated] | None) -> None:
        seen.append((change.operation, change.key, change.after))

    @subscriber("t.dead", group="archive")
    async def bury(message: Message) -> None:
        dead.append((loads(message.body)["after"]["e"], "column 'a'" in str(message.headers)))

    await sql.execute(EXTREME)
    async with app_of(database, follow, bury).running():
        await sql.execute("insert into t values (1); update t set a = '2026-01-01'; delete from t")
        await eventually(lambda: len(seen) == 2 and dead)
    assert seen == [("update", {"id": 1}, Dated(id=1, a=dt.datetime(2026, 1, 1))), ("delete", {"id": 1}, None)]
    assert dead == [("\ud83d", True)]


class Exact(msgspec.Struct):
    id: int
    a: Decimal
    b: dict[str, Decimal]
    c: dict[str, float]
    d: Any
    e: Any


async def test_inserts_and_updates_have_the_same_exact_values(database, sql):
    seen, long = [], "1.123456789012345678"

    @subscriber(Wal("t"))
    async def follow(row: Exact) -> None:
        seen.append(row)

    await sql.execute("create table t (id numeric(20,2) primary key, a jsonb, b jsonb, c jsonb, d jsonb, e date)")
    async with app_of(database, follow).running():
        await sql.execute(
            "insert into t values (9007199254740993, $1, $2, $2, $3, '2026-01-01')",
            long,
            f'{{"x": {long}}}',
            f"[0.10, {long}]",
        )
        await sql.execute("update t set e = e")
        await eventually(lambda: len(seen) == 2)
    exact = Decimal(long)
    assert seen == [Exact(9007199254740993, exact, {"x": exact}, {"x": float(long)}, [0.1, exact], "2026-01-01")] * 2


async def test_a_row_keeps_its_large_values_and_its_large_key(database, sql):
    await sql.execute("create table t (id text storage external primary key, n int, big text storage external)")
    app, sent = capturing(database, envelope="row")
    key, big = "k" * 2560, "x" * 5000
    async with app.running():
        await sql.execute("insert into t values ($1, 1, $2)", key, big)
        await sql.execute("update t set n = 2")
        await eventually(lambda: len(sent) == 2)
    assert sent == [(key, {"id": key, "n": n, "big": big}) for n in (1, 2)]


async def test_the_former_debezium_form_by_options(database, sql):
    await sql.execute("create table t (id int primary key, price numeric(9,2), n int default 5, at pg_lsn)")
    options = DebeziumOptions(key="text", decimals="string", truncates=True, unknown_types=True)
    app, sent = capturing(database, envelope="debezium", debezium=options)
    async with app.running():
        await sql.execute("insert into t values (1, 1.5, null, '1/2'); truncate t")
        await eventually(lambda: len(sent) == 2)
    assert [(key, body["after"]) for key, body in sent] == [
        ("1", {"id": 1, "price": "1.50", "n": None, "at": "1/2"}),
        (None, None),
    ]


async def test_a_cloudevent_without_a_key_has_no_subject(database, sql):
    await sql.execute("create table t (id int)")
    app, sent = capturing(database, envelope="cloudevents", operations=("insert",))
    async with app.running():
        await sql.execute("insert into t values (1)")
        await eventually(lambda: sent)
    assert sent[0][1]["subject"] is None


async def test_a_refusing_target_shows_in_the_log_and_in_health(database, sql, monkeypatch, caplog):
    tries = []

    async def refuse(self, messages, **options):
        tries.append(1)
        return [Blocked("the disk is full", name="t", message_id="")] * len(messages)

    await sql.execute("create table t (id int primary key)")
    app, sent = capturing(database)
    async with app.running():
        with monkeypatch.context() as patch:
            patch.setattr(App, "forward", refuse)
            await sql.execute("insert into t values (1)")
            await eventually(lambda: len(tries) >= 3)
            assert not app.health().ok
            assert "the disk is full" in repr(app.health())
        await eventually(lambda: sent and app.health().ok)
    assert caplog.text.count("the disk is full") == 1


async def test_a_change_that_cannot_be_encoded_is_one_dead_letter(database, sql, monkeypatch):
    row, dead = PlainEncoders.row, []
    monkeypatch.setattr(PlainEncoders, "row", lambda self, one, change: 1 / int(change.key) and row(self, one, change))
    await sql.execute("create table t (id int primary key)")
    app, sent = capturing(database, envelope="row")

    @app.subscriber("t.dead", group="archive")
    async def bury(change: Change) -> None:
        dead.append(change.key)

    async with app.running():
        await sql.execute("insert into t values (1), (0), (2)")
        await eventually(lambda: len(sent) == 2 and dead)
    assert ([key for key, _ in sent], dead) == (["1", "2"], [{"id": 0}])


async def test_a_truncation_and_a_new_key_overtake_nothing(database, sql):
    await sql.execute("create table t (id int primary key, n int)")
    app, sent = capturing(database)
    writes = ["insert into t values (1, 0)", "update t set n = 1", "update t set id = 2", "update t set n = 2"]
    async with app.running():
        await sql.execute(";".join([*writes, "truncate t", writes[0]]))
        await eventually(lambda: len(sent) == 6)
    assert [key for key, _ in sent] == ["1", "1", "2", "2", None, "1"]
