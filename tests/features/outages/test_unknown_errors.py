"""On every broker, an error that no list names is an outage, and a listed one ends the app."""

import asyncio
import sqlite3

import asyncpg
import pytest
from aiormq.exceptions import ConnectionClosed
from asyncmy.errors import OperationalError

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused, Rejected, UnknownRefusal
from streamfw.errors.publishes import never_succeeds
from streamfw.memory.broker import MemoryBroker
from streamfw_kafka import errors as kafka
from streamfw_mysql import errors as mysql
from streamfw_postgres import PostgresBroker
from streamfw_postgres import errors as postgres
from streamfw_rabbit import errors as rabbit
from streamfw_redis import errors as redis
from streamfw_sqlite import errors as sqlite
from tests.helpers import eventually, pumps_of


def of_sqlite(code):
    error = sqlite3.OperationalError("odd")
    error.sqlite_errorcode = code
    return sqlite.translated(error, "file")


async def until_it_ends(app):
    async with app.running():
        await app.publish("q", 3)
        await asyncio.Event().wait()


# How a back end translates a code, an unknown code, and a permanent one.
CASES = {
    "kafka": (lambda code: kafka.translate_error(kafka.response_error(code, "odd"), "it"), 9999, 29),
    "mysql": (lambda code: mysql.translate_error(OperationalError(code, "odd"), "it"), 9999, 1146),
    "postgres": (
        lambda code: postgres.translate_error(asyncpg.PostgresError.new({"C": code, "M": "odd"}), "it"),
        "ZZ999",
        "42601",
    ),
    "rabbit": (lambda code: rabbit.translate_error(ConnectionClosed(code, "odd"), "it"), 599, 403),
    "redis": (lambda code: redis.translate_error(f"{code} odd", "it"), "TRYAGAIN", "NOPERM"),
    "sqlite": (of_sqlite, 99, sqlite3.SQLITE_CORRUPT),
}


@pytest.mark.sampled
@pytest.mark.parametrize("call", ["fetch", "settle"])
@pytest.mark.parametrize("name", CASES)
async def test_only_a_listed_error_ends_a_running_app(name, call, monkeypatch, caplog):
    translate, unknown, permanent = CASES[name]
    codes, broker = [], MemoryBroker()

    @subscriber("q")
    async def work(number: int): ...

    async def failing(source, *arguments):
        if codes:
            raise translate(codes[0])
        return await real(source, *arguments)

    app = App(work, broker=broker)
    async with app.running():
        kind = type(pumps_of(app)[0].source)
    real = getattr(kind, call)
    monkeypatch.setattr(kind, call, failing)
    async with app.running():
        codes[:] = [unknown]
        await app.publish("q", 1)
        await eventually(lambda: not app.health().ok)
        assert "odd" in str(app.health()) and "odd" in caplog.text
        codes.clear()
        await app.publish("q", 2)
        await eventually(lambda: app.health().ok and pumps_of(app)[0].counters.acked == 2)
    codes[:] = [permanent]
    with pytest.raises(BrokerRefused):
        await until_it_ends(app)


async def test_an_unknown_error_is_permanent_before_anything_has_worked(monkeypatch):
    async def begin(connection):
        raise UnknownRefusal("odd")

    broker = MemoryBroker()
    monkeypatch.setattr(type(broker.new_connection()), "begin", begin)
    with pytest.raises(BrokerRefused, match="odd") as error:
        async with broker.connect():
            pass
    assert not error.value.transient


@pytest.mark.postgres
async def test_an_unknown_error_of_a_real_server_passes(database):
    seen, sql = [], await database.connect()

    @subscriber("q")
    async def work(number: int):
        seen.append(number)

    broker = PostgresBroker(database.dsn, auto_migrate=True, poll=0.05)
    async with App(work, name="default", broker=broker).running() as app:
        await sql.execute("""create function odd() returns trigger language plpgsql as
          $$ begin raise 'odd' using errcode = 'ZZ999'; end $$;
        create trigger odd before update on streamfw.message for each row execute function odd()""")
        await app.publish("q", 1)
        await eventually(lambda: "ZZ999" in str(app.health()) and not app.health().ok)
        await sql.execute("drop function odd cascade")
        await eventually(lambda: seen and app.health().ok)
    await sql.close()


def test_a_missing_right_on_a_store_is_retried():
    """`Tracked` reports every permanent error of its store as `Rejected`."""
    denied = [
        postgres.translate_error(asyncpg.InsufficientPrivilegeError("permission denied"), "tracking"),
        mysql.translate_error(OperationalError(1142, "INSERT command denied"), "tracking"),
    ]
    for error in denied:
        rejected = Rejected(str(error))
        rejected.__cause__ = error
        assert not never_succeeds(rejected)
