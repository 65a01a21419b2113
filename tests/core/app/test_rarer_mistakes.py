"""Mistakes in declarations and calls. Each error names the mistake, and most name the mend."""

import asyncio
import re

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session, sessionmaker

from streamfw import App, Limit, Shared, SharedCommit, subscriber
from streamfw.codec import RawCodec
from streamfw.errors import NotRunning, Unsupported
from streamfw.jobs import Jobs
from streamfw.jobs.listing import list_jobs
from streamfw.orm.sqlalchemy import Sessions
from streamfw.outbox import Outbox, Tracked
from streamfw.unit_of_work import after_commit
from streamfw_postgres import Log, PostgresBroker, Wal
from streamfw_sqlite import QueueTable

POSTGRES, SQLITE = "postgres://127.0.0.1:1/none", "sqlite:///never-opened.db"


def mistakes(*sources, options=None, **of_app):
    """Return the errors of an app with a subscriber of each source."""
    app = App(name="default", **of_app)
    for source in sources:

        async def handle(body: dict) -> None: ...

        app.subscriber(source, **options or {})(handle)
    with pytest.raises(ExceptionGroup) as raised:
        app.build()
    return "\n".join(map(str, raised.value.exceptions))


@pytest.mark.parametrize(
    ("source", "options", "text"),
    [
        (Wal("a.b.c"), {}, "the name of a table is needed"),
        (Wal("orders", operations=("upsert",)), {}, "'upsert' is none of insert, update"),
        (Wal("orders", operations=()), {}, "at least one operation is needed"),
        (Wal("orders", shards=2, publication="mine"), {}, "leave out publication="),
        (Wal("orders", max_stall=0), {}, "seconds above 0 are needed"),
        (Shared(Log("jobs")), {"group": "g" * 1001}, "1 to 1,000 bytes of printable text"),
        ("orders", {"replies_to": [1]}, "is not a list of patterns"),
        (
            "orders",
            {"limit": [Limit(1, per=1, store="default"), Limit(9, per=60, store="other")]},
            "the rates of a subscriber have one store",
        ),
    ],
)
def test_of_a_subscriber(source, options, text):
    assert text in mistakes(source, options=options, brokers={"default": POSTGRES, "other": SQLITE})


@pytest.mark.parametrize(
    ("one", "other", "text"),
    [
        ({"due": "a"}, {"due": "b"}, "with two different due="),
        ({"status": "s", "status_pending": 1}, {"status": "s", "status_pending": 2}, "with two status_pending="),
    ],
)
def test_two_tables_under_one_name_must_agree(one, other, text):
    tables = [QueueTable("job", id="id", leased_until="until", where=str(roles), **roles) for roles in (one, other)]
    assert text in mistakes(*tables, broker=SQLITE)


@pytest.mark.parametrize(
    ("of_app", "text"),
    [
        (lambda: {"middleware": [Tracked(["orders"])]}, "its first argument is the name of the store"),
        (lambda: {"middleware": [Tracked("log")]}, "broker 'log' cannot store the messages"),
        (lambda: {"components": [Jobs("orders", store=POSTGRES)]}, "store= is the name of one of the app's brokers"),
        (lambda: {"components": [Sessions(sessionmaker(), store="dbb")]}, "store='dbb': there is no such broker"),
        (lambda: {"lifespan": lambda app, settings: None}, "takes more than the app: app, settings"),
        (lambda: {"store": "db", "outbox": Outbox("default")}, "write Outbox() without a name"),
    ],
)
def test_of_an_app(of_app, text):
    brokers = {"default": POSTGRES, "db": SQLITE, "log": "kafka://127.0.0.1:1"}
    assert text in mistakes("orders", brokers=brokers, **of_app())


def test_sessions_need_one_engine_of_the_brokers_database():
    engines = {"bind": create_engine(SQLITE), "binds": {dict: create_engine(SQLITE)}}
    app = App(name="default", broker=POSTGRES, components=[Sessions(sessionmaker(**engines))])

    @app.subscriber("orders", transactional=True)
    def ship(order: int, session: Session) -> None: ...

    with pytest.raises(ExceptionGroup) as raised:
        app.build()
    found = "\n".join(map(str, raised.value.exceptions))
    assert "its sessionmaker has several engines" in found and "its database uses pysqlite" in found


def test_a_raw_reply_must_be_bytes():
    @subscriber("orders", codec=RawCodec(), publishes="totals")
    async def total(order: bytes) -> int:
        return 1

    with pytest.raises(ExceptionGroup) as raised:
        App(total, codec=RawCodec()).build()
    assert "a raw body is bytes, not <class 'int'>" in str(raised.value.exceptions[0])


@pytest.mark.parametrize(
    ("call", "kind", "text"),
    [
        (lambda: Limit(1, store="db"), ValueError, "store= is for a rate over all processes"),
        (lambda: SharedCommit(0, 1), ValueError, "count is a whole number from 1"),
        (lambda: Sessions(Session), TypeError, "takes an async_sessionmaker or a sessionmaker"),
        (lambda: PostgresBroker(POSTGRES, form="locks"), ValueError, "form='locks': one of lease"),
        (lambda: PostgresBroker(POSTGRES, direct_url=5), ValueError, "direct_url: a URL as text is needed"),
        (lambda: PostgresBroker(POSTGRES, direct_url="mysql://db"), ValueError, "direct_url: "),
        (lambda: PostgresBroker(f"{POSTGRES}?direct_url={POSTGRES}"), ValueError, "give it as an option of its own"),
    ],
)
def test_of_a_value(call, kind, text):
    with pytest.raises(kind, match=re.escape(text)):
        call()


async def test_of_calls():
    @subscriber("orders")
    async def ship(order: int) -> None: ...

    jobs = Jobs("orders")
    app = App(ship, broker="memory://", components=[jobs])
    with pytest.raises(TypeError, match="takes functions, not their results"):
        await after_commit(None)
    with pytest.raises(NotRunning, match="nobody reads"):
        await app.seek(ship, "earliest")
    async with app.running():
        with pytest.raises(Unsupported, match="is no log: it cannot seek"):
            await app.seek(ship, "earliest")
        with pytest.raises(ValueError, match="delay=-1"):
            await app.reschedule("orders", -1, message_id="m1")
        with pytest.raises(ValueError, match="keep, replace or reject"):
            await app.publish_unique("orders", 1, "k", if_waiting="ignore")
        with pytest.raises(TypeError, match="keep no input and no history"):
            await jobs.details("m1")


async def test_of_a_list_of_jobs():
    async with App(broker="memory://", components=[Jobs("orders")]).running() as app:
        with pytest.raises(ValueError, match="a job has no state 'finished': the states are"):
            await list_jobs(app.connection(), state="finished")
        with pytest.raises(ValueError, match=r"a page has 1 to \d+ jobs, not 0"):
            await list_jobs(app.connection(), limit=0)


async def test_two_requests_with_one_correlation_id():
    begun = asyncio.Event()

    @subscriber("prices")
    async def price(item: str) -> int:
        begun.set()
        await asyncio.Event().wait()

    async with App(price, broker="memory://", drain_timeout=0).running() as app:
        first = asyncio.create_task(app.request("prices", "tea", int, correlation_id="c1", timeout=600))
        await begun.wait()
        with pytest.raises(ValueError, match="a request with it is in flight"):
            await app.request("prices", "milk", int, correlation_id="c1")
        first.cancel()
        await asyncio.wait([first])


@pytest.mark.parametrize(
    ("variables", "text"),
    [
        ({"PASSWORD": "sesame", "PASSWORD_FUNCTION": "os:getcwd"}, "is given together with password; keep one of them"),
        ({"URL": "postgres://127.0.0.1:1/none?form=locks"}, "form='locks'"),
    ],
)
def test_of_a_broker_in_the_environment(monkeypatch, variables, text):
    for name, value in ({"URL": POSTGRES} | variables).items():
        monkeypatch.setenv(f"STREAMFW_BROKERS__DEFAULT__{name}", value)
    found = mistakes("orders")
    assert text in found and "sesame" not in found
