"""The body and the headers of a stored retry. `tests/generated/operations` judges its other facts on every form."""

import time

import pytest

from streamfw import App, Backoff, Headers, Message, subscriber
from streamfw.administration import Retrying
from streamfw.broker import Subscription
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.memory.broker import MemoryBroker
from streamfw_mysql import MySqlBroker
from streamfw_postgres import PostgresBroker
from streamfw_sqlite import SqliteBroker
from tests.helpers import eventually

pytestmark = pytest.mark.usefixtures("migrated")

JOBS = QueueTable("job", id="id", name="q", key="k", payload="body", due="due", attempts="tries", leased_until="lease")
COLUMNS = {
    "sqlite": "id integer primary key, k text, body blob, due real, lease real",
    "mysql": "id serial primary key, k varchar(9), body blob, due datetime(6), lease datetime(6)",
    "postgres": "id serial primary key, k text, body bytea, due timestamptz, lease timestamptz",
}


async def broker_of(request, kind, form):
    if kind == "memory":
        return MemoryBroker()
    options = {"routes": {"q": JOBS}} if form == "own" else {"form": form} if kind != "sqlite" else {}
    if kind == "sqlite":
        broker = SqliteBroker(f"sqlite:///{request.getfixturevalue('tmp_path')}/shop.db", **options)
    elif kind == "mysql":
        broker = MySqlBroker(request.getfixturevalue("mysql").url, auto_migrate=True, **options)
    else:
        broker = PostgresBroker(request.getfixturevalue("database").dsn, auto_migrate=True, poll=0.05, **options)
    if form == "own":
        table = f"create table job ({COLUMNS[kind]}, tries int default 0)"
        async with broker.connect() as connection:
            if kind == "postgres":
                sql = await request.getfixturevalue("database").connect()
                await sql.execute(f"{table}; create index on job (k, id)")
                await sql.close()
            else:
                await connection.database.write(lambda session: session.run(table))
    return broker


@pytest.mark.cases("repetition", kind="postgres")
@pytest.mark.parametrize(
    ("kind", "form", "order"),
    [
        ("memory", "lease", None),
        ("sqlite", "lease", "key"),
        ("postgres", "lease", "key"),
        ("postgres", "own", "key"),
        ("mysql", "rowlock", None),
    ],
)
async def test_a_retry_is_listed_and_can_be_made_due(request, kind, form, order):
    broker, seen, own = await broker_of(request, kind, form), [], form == "own"
    headers = {} if own else {"tenant": "a"}

    @subscriber(JOBS if own else "q", group="g", ordered_by=order, backoff=Backoff(first=600, max=600, jitter=False))
    async def work(message: Message):
        seen.append((int(message.body), message.attempt, dict(message.headers)))
        message.raw_headers = Headers({"changed": "by middleware"})
        if len(seen) == 1:
            raise KeyError("tea")

    subscription = Subscription("q", "g", source=JOBS if own else None, ordered_by=order)
    async with App(work, broker=broker).running() as app:
        await app.publish("q", 0, key="other", delay=3600)
        began = time.time()
        await app.publish("q", 1, key="a", headers=headers)
        await eventually(lambda: seen)
    async with App(work, broker=broker).running() as app, broker.connect() as connection:
        (retry,) = await Retrying.of(connection).retries(subscription)
        assert (retry.body, retry.key, retry.attempt, retry.holds_key) == (b"1", "a", 2, order is not None)
        assert began + 599 < retry.due < time.time() + 601
        assert own or ("KeyError: 'tea'" in retry.error and dict(retry.headers) == seen[0][2])
        if order:
            await app.publish("q", 2, key="a", headers=headers)
        assert await Retrying.of(connection).retry_now(subscription, [retry.message_id, "unknown"]) == 1
        await eventually(lambda: len(seen) == (3 if order else 2))
        assert not await Retrying.of(connection).retries(subscription)
    assert seen == [(*one, seen[0][2]) for one in [(1, 1), (1, 2), (2, 1)][: len(seen)]]
