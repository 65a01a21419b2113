"""Generated layered programs with ``Sessions(join=True)``. `layered` has the model."""

import asyncio
import os
from collections import Counter, defaultdict
from contextlib import suppress
from typing import Annotated

import pytest
from sqlalchemy import text

from streamfw import App, Batch, Publisher, SharedCommit, SyncPublisher, subscriber
from streamfw.inbox import Inbox
from streamfw.orm.sqlalchemy import Sessions
from streamfw.testing import SyncTestApp, TestApp

from .layered import done, expected, generated, maker_of, may_refuse_a_close, run
from .sites import AT_ONCE, _finished

SEED = os.environ.get("TEST_SEED", "1")
WAYS = ["plain", "shared", "batch", "repeated", "outbox", "memory", "connection of test"]
CELLS = [(site, way, kind) for site in ("sqlite", "postgres", "mysql") for way in WAYS for kind in ("async", "def")]


async def repeat(message, call_next):
    with suppress(LookupError):
        return await call_next(message)
    return await call_next(message)


OPTIONS = {
    "shared": {"commit": SharedCommit(4, 600)},
    "batch": {"batch": Batch(1)},
    "repeated": {"middleware": [repeat]},
    "outbox": {"transactional": "db", "middleware": [Inbox("db")]},
}


def handler_of(programs, maker, way, kind):
    calls = Counter()
    kind_of_body = list[int] if way == "batch" else int

    async def work(body, sold):
        n = body[0] if way == "batch" else body
        calls[n] += 1
        await run(programs[n], maker, sold)
        if n % 3 == 0 and calls[n] == 1:
            raise LookupError("the first call fails after its commits")

    async def in_loop(body: kind_of_body, sold: Annotated[Publisher[int], "sold"]):
        await work(body, sold)

    def in_thread(body: kind_of_body, sold: Annotated[SyncPublisher[int], "sold"]):
        _finished(work(body, sold))

    options = {"transactional": True, "backoff": AT_ONCE, "attempts": 2, "workers": 2, **OPTIONS.get(way, {})}
    return subscriber("orders", **options)(in_loop if kind == "async" else in_thread)


async def in_test_app(app, count, live=False):
    async with TestApp(app, live=live, raise_errors=False) as tb:
        for n in range(count):
            await tb.publish("orders", n)
        await tb.settle(timeout=40)
    return tb


def on_blocking_connection(app, maker, count):
    with maker.kw["bind"].begin() as connection:
        connection.execute(text("insert into sale values (-2)"))
        maker.configure(bind=connection)
        with SyncTestApp(app, raise_errors=False) as tb:
            for n in range(count):
                tb.publish("orders", n)
            tb.settle(timeout=40)
    return tb


async def on_async_connection(app, maker, count):
    async with maker.kw["bind"].begin() as connection:
        await done(connection.execute(text("insert into sale values (-2)")))
        maker.configure(bind=connection)
        return await in_test_app(app, count)


async def events_and_letters(site, way, kind, maker, handler, count):
    components = [Sessions(maker, join=True)]
    app = App(handler, name="default", broker=site.with_options(), components=components)
    if way == "outbox":
        brokers = {"default": "memory://", "db": site.with_options()}
        tb = await in_test_app(App(handler, brokers=brokers, outbox="db", components=components), count, live=True)
    elif way == "memory":
        tb = await in_test_app(app, count)
    elif way == "connection of test" and kind == "def":
        tb = await asyncio.to_thread(on_blocking_connection, app, maker, count)
    elif way == "connection of test":
        tb = await on_async_connection(app, maker, count)
    else:
        await site.handled(app, range(count))
        return site.waiting("sold"), site.waiting("orders.dead")
    return [one.value for one in tb.published("sold")], [one.value for one in tb.dead_letters(handler)]


async def check(site, way, kind, count, caplog):
    programs = [generated(f"{SEED} {site.name} {way}", n, kind == "async") for n in range(count)]
    async with maker_of(site, kind == "def") as maker:
        handler = handler_of(programs, maker, way, kind)
        events, letters = await events_and_letters(site, way, kind, maker, handler, count)

    found = defaultdict(list)
    for effect, numbers in (("write", site.sales()), ("publish", events)):
        for number in numbers:
            found[number // 1000].append((effect, number))
    wrong = []
    for n, program in enumerate(programs):
        end = sorted(found[n]), letters.count(n)
        effects = expected(program)
        if end == ([], 1) and may_refuse_a_close(program):
            continue
        if end != (([], 1) if effects is None else (effects, 0)):
            wrong.append(f"{program}\n  left {end} instead of {effects}")
    assert not wrong, f"{len(wrong)} of {count} with TEST_SEED={SEED}:\n" + "\n".join(sorted(wrong, key=len)[:3])
    assert "outside_transaction" not in caplog.text


@pytest.fixture(autouse=True)
def endless_patience(monkeypatch):
    monkeypatch.setattr("streamfw.orm.joining.reservations.MAX_WAIT_SECONDS", 600.0)


@pytest.mark.sampled
@pytest.mark.parametrize(("site", "way", "kind"), CELLS[::3], indirect=["site"])
async def test_a_slice(site, way, kind, caplog):
    await check(site, way, kind, 20, caplog)


@pytest.mark.long
@pytest.mark.repetition
@pytest.mark.parametrize(("site", "way", "kind"), CELLS, indirect=["site"])
async def test_two_thousand(site, way, kind, caplog):
    await check(site, way, kind, 2000 // len(CELLS) + 1, caplog)
