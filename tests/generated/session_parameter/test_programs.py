"""A handler stores the same rows as a plain session of SQLAlchemy that commits at the end, or fails and stores none."""

import os
from typing import Annotated

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.util import await_only

from streamfw import App, Publisher, SharedCommit, SyncPublisher, subscriber
from streamfw.orm.sqlalchemy import Sessions
from streamfw.testing import SyncTestApp
from tests.features.transactions.conftest import site  # noqa: F401
from tests.features.transactions.layered import maker_of

from .programs import Base, generated, may_fail, run

# ruff: noqa: F811

SEEDS = range(int(os.environ.get("TEST_SEEDS", "1")))
COUNT = 60
ROWS = "select id, stock from item order by id"
_FUNCTION = {
    "postgresql": "create function put(n int) returns int language sql as 'insert into item values (n, 0) returning 1'",
    "mysql": "create function put(n int) returns int deterministic begin insert into item values (n, 0); return 1; end",
}


def first_rows(site):
    site.sql("delete from item")
    site.sql("insert into item values (-1, 0), " + ", ".join(f"({n * 100}, 0)" for n in range(COUNT)))


def by_program(rows, published):
    return [
        ([tuple(row) for row in rows if row[0] // 100 == n], sorted(one for one in published if one // 100 == n))
        for n in range(COUNT)
    ]


def on_plain_sessions(site, programs):
    """A publish with ``using=`` is a row in the session's transaction. Any other publish stays."""
    engine = create_engine(site.engine_url(blocking=True))
    if site.name == "sqlite":  # SQLAlchemy's recipe for savepoints
        event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("begin"))
    Base.metadata.create_all(engine)
    if site.name in _FUNCTION:
        site.sql(_FUNCTION[site.name])
    first_rows(site)
    published = []

    def publish(number, using):
        if using is None:
            published.append(number)
        else:
            using.connection().execute(text(f"insert into sale values ({number})"))

    for n, steps in enumerate(programs):
        with Session(engine) as session:
            run(steps, n, session, publish)
            session.commit()
    engine.dispose()
    return by_program(site.sql(ROWS), published + site.sales())


def in_thread(programs):
    def handle(n: int, session: Session, sold: Annotated[SyncPublisher[int], "sold"]):
        run(programs[n], n, session, lambda number, using: sold.publish(number, using=using))

    return handle


def check(programs, expected, stored, dead):
    for n, steps in enumerate(programs):
        assert stored[n] == (([(n * 100, 0)], []) if n in dead else expected[n]), steps
        assert n not in dead or may_fail(steps), steps
    assert 0 < len(dead) < COUNT


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("way", ["own engine", "maker", "join", "shared"])
@pytest.mark.parametrize("kind", ["async", "def"])
@pytest.mark.parametrize("site", ["sqlite", "postgres", "mysql"], indirect=True)
async def test_the_rows_are_those_of_a_plain_session_or_none(site, kind, way, seed):
    programs = [generated(f"{seed} {site.name} {kind} {way}", n) for n in range(COUNT)]
    expected = on_plain_sessions(site, programs)
    first_rows(site)

    async def in_loop(n: int, session: AsyncSession, sold: Annotated[Publisher[int], "sold"]):
        def publish(number, using):
            await_only(sold.publish(number, using=using and session))

        await session.run_sync(lambda blocking: run(programs[n], n, blocking, publish))

    commit = SharedCommit(4, 600) if way == "shared" else None
    handler = subscriber("orders", transactional=True, attempts=1, commit=commit)(
        in_thread(programs) if kind == "def" else in_loop
    )
    async with maker_of(site, blocking=kind == "def") as maker:
        components = [] if way == "own engine" else [Sessions(maker, join=way == "join")]
        await site.handled(App(handler, name="shop", broker=site.with_options(), components=components), range(COUNT))

    check(programs, expected, by_program(site.sql(ROWS), site.waiting("sold")), site.waiting("orders.dead"))


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("bind", ["engine", "connection"])
@pytest.mark.parametrize("site", ["postgres"], indirect=True)
def test_a_test_app_has_the_same_rule(site, bind, seed):
    programs = [generated(f"{seed} {bind}", n) for n in range(COUNT)]
    expected = on_plain_sessions(site, programs)
    first_rows(site)

    handler = subscriber("orders", transactional=True, attempts=1)(in_thread(programs))
    engine = create_engine(site.engine_url(blocking=True))
    with engine.connect() as connection, connection.begin():
        maker = sessionmaker(engine if bind == "engine" else connection, join_transaction_mode="create_savepoint")
        with SyncTestApp(App(handler, components=[Sessions(maker)]), raise_errors=False) as test:
            for n in range(COUNT):
                test.publish("orders", n)
            test.settle()
        stored = by_program(connection.execute(text(ROWS)).all(), [one.value for one in test.published("sold")])
    engine.dispose()
    check(programs, expected, stored, [one.value for one in test.dead_letters("orders")])
