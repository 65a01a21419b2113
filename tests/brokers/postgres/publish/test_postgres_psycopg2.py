"""``using=`` with psycopg2: bare and through SQLAlchemy. `tests/features/django/test_psycopg2.py` has Django."""

import asyncio
from contextlib import closing

import psycopg
import psycopg2
import psycopg2.extras
import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.pool import NullPool

from streamfw import App, Message, subscriber
from streamfw.errors import BrokerRefused, Unsupported
from streamfw.jobs import Finished, Jobs
from streamfw.orm.current import current_transaction
from streamfw.orm.sqlalchemy import Sessions
from tests.helpers import eventually

CONNECTIONS = {
    "plain": {},
    "dict rows": {"cursor_factory": psycopg2.extras.RealDictCursor},
    "dict connection": {"connection_factory": psycopg2.extras.RealDictConnection},
}
ODD_TEXT = "100% 'é' \\ {a,NULL} \"$1\" %s"


@pytest.fixture
def url(migrated, database):
    return database.over_tcp().dsn


def engine_of(url, **options):
    return create_engine(url.replace("postgresql:", "postgresql+psycopg2:"), poolclass=NullPool, **options)


@pytest.fixture(params=[*CONNECTIONS, "cursor", "named cursor", "cursor of psycopg 3", "session", "core"])
def caller(request, url):
    """The value of ``using=``, and the object that commits it."""
    kind = request.param
    if kind in ("session", "core"):
        with Session(engine_of(url)) if kind == "session" else engine_of(url).connect() as using:
            yield using, using
        return
    driver = psycopg if kind == "cursor of psycopg 3" else psycopg2
    with closing(driver.connect(url, **CONNECTIONS.get(kind, {}))) as connection:
        if kind in CONNECTIONS:
            yield connection, connection
        else:
            yield connection.cursor("rows") if kind == "named cursor" else connection.cursor(), connection


@pytest.mark.sampled
async def test_each_call_counts_with_the_commit_or_never(url, caller):
    using, transaction = caller
    writer = App(broker=url, components=[writer_jobs := Jobs("q")])
    received: list[Message] = []
    merged = []

    async def write(number):
        options = {"key": ODD_TEXT, "headers": {"raw": b"\xff\0'"}, "using": using}
        ids = [await writer.publish("q", number, **options), *await writer.publish_many("q", [2, 3], **options)]
        ids.append(await writer.publish("q", 4, priority=-(2**31), using=using))
        unique = await writer.publish_unique("q", 5, ODD_TEXT, if_waiting="replace", delay=600, using=using)
        assert await writer.reschedule("q", 0, unique_key=ODD_TEXT, using=using)
        ids.append(unique.message_id)
        ids.append(await writer_jobs.publish_all("q", [6], then="merge", using=using))
        ids += await writer.publish_many("q", [7, 8], delay=600, using=using)
        assert await writer.cancel("q", message_id=ids[-2], using=using)
        assert await writer_jobs.cancel(ids[-1], using=using)
        assert (await writer_jobs.get(ids[0], using=using)).state == "waiting"
        return ids

    @subscriber("q")
    async def work(message: Message) -> None:
        received.append(message)

    @subscriber("merge")
    async def merge(finished: Finished[None]) -> None:
        merged.append(finished.id)

    gone = await write(0)
    transaction.rollback()
    kept = await write(1)
    transaction.commit()
    async with App(work, merge, name="shop", broker=url, components=[jobs := Jobs("q")]).running():
        await asyncio.gather(*(jobs.result(job, None) for job in kept[:5]))
        await eventually(lambda: merged == [kept[5]])
        assert [await jobs.get(job) for job in gone] == [None] * len(gone)
        assert [(await writer_jobs.get(job, using=using)).state for job in kept[-2:]] == ["cancelled"] * 2
        transaction.rollback()
    assert sorted(int(message.body) for message in received) == [1, 2, 3, 4, 5, 6]
    keyed = [(message.key, message.headers.raw("raw")) for message in received if message.key]
    assert keyed == [(ODD_TEXT, b"\xff\0'")] * 3


async def test_autocommit_is_refused_outside_of_a_transaction(url):
    writer = App(broker=url, components=[jobs := Jobs("q")])
    with closing(psycopg2.connect(url)) as connection:
        connection.autocommit = True
        for using in (connection, connection.cursor()):
            with pytest.raises(ValueError, match="no transaction is open"):
                await writer.publish("q", 1, using=using)
        with pytest.raises(KeyError), connection:  # noqa: PT012
            gone = await writer.publish("q", 2, using=connection)
            raise KeyError
        with connection:
            kept = await writer.publish("q", 3, using=connection)
        assert [await jobs.get(job, using=connection) is not None for job in (gone, kept)] == [False, True]
    with (
        Session(engine_of(url, isolation_level="AUTOCOMMIT")) as session,
        pytest.raises(ValueError, match="AUTOCOMMIT"),
    ):
        await writer.publish("q", 4, using=session)


async def test_unusable_connections_say_why(url, database):
    writer = App(broker=url)
    with closing(psycopg2.connect(url, async_=True)) as connection, pytest.raises(Unsupported, match="without async_"):
        await writer.publish("q", 1, using=connection)
    with closing(psycopg2.connect(url, dbname="postgres")) as connection, pytest.raises(ValueError, match="another"):
        await writer.publish("q", 1, using=connection)
    with pytest.raises(psycopg2.InterfaceError, match="already closed"):
        await writer.publish("q", 1, using=connection)


@pytest.mark.parametrize("caller", ["plain", "session"], indirect=True)
@pytest.mark.parametrize("change", ["message rename body to old", "job rename to old"])
async def test_a_missing_migration_is_named(url, caller, change):
    with psycopg.connect(url) as connection:
        connection.execute(f"alter table streamfw.{change}")
    using, transaction = caller
    with pytest.raises(BrokerRefused, match="run `streamfw postgres migrate`"):
        await App(broker=url, components=[Jobs("q")]).publish("q", 1, using=using)
    transaction.rollback()


def test_the_current_transaction_is_that_of_a_connection_that_has_begun(url):
    with closing(psycopg2.connect(url)) as connection, connection.cursor() as cursor:
        assert [current_transaction(connection), current_transaction(cursor)] == [None, None]
        cursor.execute("select")
        assert [current_transaction(connection), current_transaction(cursor)] == [connection, connection]


async def test_a_transactional_handler_is_refused_with_the_remedy(url):
    @subscriber("q", transactional=True)
    def work(number: int, session: Session) -> None: ...

    remedy = r"cannot run on psycopg2: pip install 'psycopg\[binary\]', .* postgresql\+psycopg://"
    with pytest.raises(ExceptionGroup) as raised:
        App(work, name="shop", broker=url, components=[Sessions(sessionmaker(engine_of(url)))]).build()
    assert raised.group_contains(Exception, match=remedy)

    app = App(work, name="shop", broker=url, components=[Sessions(late := sessionmaker())])
    app.build()
    late.configure(bind=engine_of(url))  # as the lifespan of a web application does
    with pytest.raises(BrokerRefused, match=remedy):
        async with app.running():
            pass
