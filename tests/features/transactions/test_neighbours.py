"""The transaction of a message does no harm to other messages."""

import asyncio

import pytest

from streamfw import App
from tests.helpers import eventually

from .test_one_owner import handled, on


@pytest.mark.sampled
@pytest.mark.cases("slow", fails=False)
@pytest.mark.parametrize(
    ("site", "form"),
    [("sqlite", None), *((site, form) for site in ("postgres", "mysql") for form in ("lease", "rowlock"))],
    indirect=["site"],
)
@pytest.mark.parametrize("kind", ["raw", "async session"])
@pytest.mark.parametrize("fails", [True, False])
async def test_a_task_that_outlives_its_handler_cannot_write_into_the_next_transaction(site, form, kind, fails):
    late, errors = [], []

    async def work(n, access):
        if not late:
            late.append(access.execute)
            if (site.name, kind) == ("mysql", "raw"):
                late.extend([access.db.cursor().execute, access.db.query])
            if fails:
                raise ValueError("a step of a gather")
            return
        for number, execute in enumerate(late, 100):
            errors.extend(await asyncio.gather(execute(f"insert into sale values ({number})"), return_exceptions=True))
        await access.write(n)

    await handled(site, kind, work, [1, 2], broker=form and {"form": form, "pool_size": 1}, attempts=1)
    assert site.sales() == [2]
    assert all(isinstance(error, Exception) for error in errors)


@pytest.mark.sampled
@on("postgres", "mysql")
@pytest.mark.parametrize("kind", ["raw", "async session"])
async def test_the_first_publish_of_a_slow_handler_to_a_name_holds_up_no_other(site, kind):
    published, gate = asyncio.Event(), asyncio.Event()

    async def work(n, access):
        await access.publish(n)
        published.set()
        await gate.wait()

    async with (
        site.subscriber(kind, work) as (handler, components),
        App(
            handler, name="default", broker=site.with_options(command_timeout=5), components=components
        ).running() as app,
    ):
        await app.publish("orders", 1)
        await eventually(published.is_set)
        try:
            await asyncio.gather(app.publish("sold", 2), app.publish("unrelated", 3))
        finally:
            gate.set()
        await eventually(lambda: site.waiting("sold") == [1, 2])


@on("mysql")
async def test_nor_does_the_first_publish_in_a_transaction_of_the_caller(site):
    async with App(broker=site.with_options(command_timeout=5)).running() as app:
        with site.server.connect(autocommit=False) as connection:
            await app.publish("sold", 1, using=connection)
            await asyncio.gather(app.publish("sold", 2), app.publish("unrelated", 3))
            connection.commit()
    assert site.waiting("sold") == [1, 2]


@pytest.mark.sampled
@pytest.mark.parametrize("site", ["mysql"], indirect=True)
@pytest.mark.parametrize(("name", "row"), [("Cursor", (7,)), ("DictCursor", {"n": 7}), ("SSCursor", (7,))])
async def test_a_cursor_that_the_handler_constructs_works_during_its_transaction(site, name, row):
    from asyncmy import cursors

    made, rows, errors = [], [], []

    async def work(n, access):
        for old in made:
            errors.extend(await asyncio.gather(old.execute("insert into sale values (9)"), return_exceptions=True))
        cursor = getattr(cursors, name)(access.db)
        made.append(cursor)
        await cursor.executemany("insert into sale values (%s)", [(n,)])
        await cursor.execute("select %s as n", [7])
        rows.extend(await cursor.fetchall())

    await handled(site, "raw", work, [1, 2], attempts=1)
    assert (site.sales(), rows) == ([1, 2], [row, row])
    assert [isinstance(error, Exception) for error in errors] == [True]
