"""The mistakes that the components of ORMs name, and their errors without a connection."""

from types import SimpleNamespace as Fake
from unittest.mock import AsyncMock, Mock

import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import sessionmaker

from streamfw.component import ComponentUse
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw.orm.base import is_connection_closed
from streamfw.orm.sqlalchemy import Sessions
from streamfw.unit_of_work.sync_test_thread import SYNC_TEST_THREAD
from tests.features.inbox.rig import using

ENGINE = create_engine("sqlite://")
TWO_ENGINES = sessionmaker(ENGINE, binds={object: create_engine("sqlite://")})


def database(driver, *mistakes):
    return Mock(new_connection=lambda: Mock(orm_drivers=[driver], driver_mistakes=lambda _: mistakes))


@pytest.mark.parametrize(
    ("sessions", "second", "said"),
    [
        (Sessions(sessionmaker(ENGINE), "b"), database("pysqlite"), None),
        (Sessions(sessionmaker(ENGINE), "c"), database("pysqlite"), "no such broker"),
        (Sessions(sessionmaker(ENGINE)), database("psycopg"), "that of 'b' is needed, with psycopg"),
        (Sessions(sessionmaker(ENGINE)), database("pysqlite", "too old"), "too old"),
        (Sessions(sessionmaker()), database("psycopg", "too old"), None),
        (Sessions(TWO_ENGINES), database("pysqlite"), "several engines"),
    ],
)
def test_each_store_is_checked(sessions, second, said):
    subscribers = tuple(using(store=store) for store in ("a", "b", None))
    use = ComponentUse(brokers={"a": database("pysqlite"), "b": second}, subscribers=subscribers, publishes=False)
    assert [said in one for one in sessions.check(use)] == ([True] if said else [])


@pytest.mark.parametrize("maker", [ENGINE, Fake(kw={}), Fake(class_=object)])
def test_only_a_maker_is_accepted(maker):
    with pytest.raises(TypeError, match="takes an async_sessionmaker"):
        Sessions(maker)


def test_the_names_tell_sessions_apart():
    assert Sessions(sessionmaker()).describe() == "sessions"
    assert Sessions(async_sessionmaker(), "db").describe() == "async sessions in db"


@pytest.mark.parametrize("beside_memory", [False, True])
async def test_a_transaction_needs_exactly_one_engine(beside_memory):
    with ENGINE.connect() as connection:
        for maker, said in (sessionmaker(), "has 0"), (TWO_ENGINES, "has 2"), (sessionmaker(connection), "is bound"):
            with pytest.raises(BrokerRefused, match=f"^Sessions: its sessionmaker {said}"):
                await Sessions(maker).lend(None, beside_memory)
    ENGINE.dispose()


@pytest.mark.parametrize("beside_memory", [False, True])
@pytest.mark.parametrize(("error", "kind"), [(OSError, BrokerUnavailable), (ImportError, BrokerRefused)])
@pytest.mark.virtual_time
async def test_a_connection_that_cannot_be_opened(error, kind, beside_memory):
    SYNC_TEST_THREAD.set(host := Mock(run=AsyncMock(side_effect=lambda function: function())))
    engine = create_engine("sqlite://", creator=Mock(side_effect=error("first\nsecond")))
    with pytest.raises(kind, match=f"{error.__name__}: first$"):
        await Sessions(sessionmaker(engine)).lend(None, beside_memory)
    assert host.report.called == beside_memory


@pytest.mark.parametrize("lost", [False, True])
def test_each_driver_tells_of_a_lost_connection(lost):
    drivers = Fake(closed=lost), Fake(is_closed=lambda: lost), Fake(open=not lost), Fake()
    assert list(map(is_connection_closed, drivers)) == [lost, lost, lost, False]
