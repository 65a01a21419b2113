"""A handler stores the same rows as a plain session of SQLAlchemy that commits at the end, or fails and stores none."""

import os
from typing import Annotated

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from streamfw import App, Publisher, SharedCommit, SyncPublisher, subscriber
from streamfw.orm.sqlalchemy import Sessions
from tests.features.transactions.conftest import site  # noqa: F401
from tests.features.transactions.layered import maker_of

from .programs import Base, generated, may_fail, run

# ruff: noqa: F811

SEEDS = range(int(os.environ.get("TEST_SEEDS", "1")))
COUNT = 60
_FUNCTION = {
    "postgresql": "create function store(n int) returns int language sql as 'insert into item values (n, 0) returning 1'",
    "mysql": "create function store(n int) returns int deterministic begin insert into item values (n, 0); return 1; end",
}


def first_rows(site):
    site.sql("delete from item")
    site.sql("insert into item values (-1, 0), " + ", ".join(f"({n * 100}, 0)" for n in range(COUNT)))


def by_program(site, published):
    rows = site.sql("select id, stock from item order by id")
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
        published.append(number) if using is None else using.connection().execute(text(f"insert into sale values ({number})"))

    for n, steps in enumerate(programs):
        with Session(engine) as session:
            run(steps, n, session, publish)
            session.commit()
    engine.dispose()
    return by_program(site, published + site.sales())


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

    def in_thread(n: int, session: Session, sold: Annotated[SyncPublisher[int], "sold"]):
        run(programs[n], n, session, lambda number, using: sold.publish(number, using=using))

    commit = SharedCommit(4, 600) if way == "shared" else None
    handler = subscriber("orders", transactional=True, attempts=1, commit=commit)(
        in_thread if kind == "def" else in_loop
    )
    async with maker_of(site, blocking=kind == "def") as maker:
        components = [] if way == "own engine" else [Sessions(maker, join=way == "join")]
        await site.handled(App(handler, name="shop", broker=site.with_options(), components=components), range(COUNT))

    dead = site.waiting("orders.dead")
    for n, (steps, stored) in enumerate(zip(programs, by_program(site, site.waiting("sold")), strict=True)):
        assert stored == (([(n * 100, 0)], []) if n in dead else expected[n]), steps
        assert n not in dead or may_fail(steps), steps
    assert 0 < len(dead) < COUNT
