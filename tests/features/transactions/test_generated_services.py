"""The programs of `service_layer` with ``Sessions(join=True)``. The oracle is the same program without joining."""

import asyncio
import itertools

import pytest
from sqlalchemy import AsyncAdaptedQueuePool, QueuePool

from streamfw import App, SharedCommit, subscriber
from streamfw.errors import BrokerRefused
from streamfw.integrations.dishka import setup_dishka
from streamfw.orm.sqlalchemy import Sessions

from .layered import maker_of
from .service_layer import Account, Service, balances, generated, open_accounts
from .sites import AT_ONCE
from .test_generated_layers import SEED, repeat

WAYS = ["plain", "shared", "repeated"]
CELLS = list(itertools.product(["sqlite", "postgres", "mysql"], ["def", "async", "to_thread"], WAYS, [False, True]))


async def results(site, service, kind, components, **options):
    """Return for each message its rows, and what its last call has read and told."""
    numbers = range(len(service.programs))
    open_accounts(site, [n * 100 + row for n in numbers for row in (0, 1)])
    handler = subscriber("orders", backoff=AT_ONCE, attempts=2, **options)(service.handler(kind))
    app = App(handler, name="default", broker=site.with_options(), components=components)
    setup_dishka(service.container(), app)
    await site.handled(app, numbers)
    await service.close()
    assert site.waiting("orders.dead") == []
    stored = balances(site)
    found = []
    for n in numbers:
        rows = {row: balance for row, balance in stored.items() if row // 100 == n}
        call = (n, service.calls[n])
        found.append({"rows": rows, "seen": service.seen[call], "told": service.told.pop(call, [])})
    return found


async def check(site, kind, way, delays, count, own_sessions=False):
    programs = [generated(f"{SEED} {site.name} {kind} {way} {delays}", n) for n in range(count)]
    isolation = {"isolation_level": "READ COMMITTED"} if site.name == "mysql" else {}  # all sessions share one snapshot
    # A thread of `to_thread` can go to another handler while the first one still runs. See the last test.
    shares_sessions = not own_sessions and kind != "to_thread"
    pool = AsyncAdaptedQueuePool if kind == "async" else QueuePool
    async with maker_of(site, kind != "async", poolclass=pool, max_overflow=-1, **isolation) as maker:
        apart = Service(programs, maker.kw["bind"], False, shares_sessions)
        expected = await results(site, apart, kind, [], workers=1)

        joined = Service(programs, maker.kw["bind"], True, shares_sessions)
        options = {
            "middleware": [repeat, joined.middleware] if way == "repeated" else [joined.middleware],
            "commit": SharedCommit(4, 600) if way == "shared" else None,
        }
        components = [Sessions(maker, join=True, delay_listeners=delays)]
        found = await results(site, joined, kind, components, transactional=True, workers=2, **options)

    for program, result, oracle in zip(programs, found, expected, strict=True):
        if delays:  # the events of different sessions can change their order
            result["told"].sort()
            oracle["told"].sort()
        assert result == oracle, f"TEST_SEED={SEED}: {program}"
    if delays:  # no event of a failed call is told
        assert joined.told == {}


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("site", "kind", "way", "delays"), CELLS[::7], indirect=["site"])
async def test_a_slice(site, kind, way, delays):
    await check(site, kind, way, delays, 20)


@pytest.mark.long
@pytest.mark.parametrize("site", ["mysql"], indirect=True)
async def test_a_retry_is_the_next_user_of_its_session(site):
    """With a session per worker, that happens only by chance."""
    await check(site, "async", "plain", False, 20, own_sessions=True)


@pytest.mark.long
@pytest.mark.repetition
@pytest.mark.parametrize(("site", "kind", "way", "delays"), CELLS, indirect=["site"])
async def test_every_cell(site, kind, way, delays):
    await check(site, kind, way, delays, 30)


@pytest.mark.slow
@pytest.mark.parametrize("site", ["postgres", "mysql"], indirect=True)
async def test_a_session_that_a_running_handler_has_left_in_a_transaction_fails_the_next_attempt(site):
    open_accounts(site, [0, 1])
    has_read, was_refused, refusals = asyncio.Event(), asyncio.Event(), []
    async with maker_of(site, True) as maker:
        session = maker()  # as that of a thread which both handlers get

        def pay(n):
            session.get(Account, n).balance -= 1
            session.commit()
            session.get(Account, n, populate_existing=True)

        @subscriber("orders", transactional=True, workers=2, backoff=AT_ONCE)
        async def handle(n: int):
            if n == 1:
                await has_read.wait()
            try:
                await asyncio.to_thread(pay, n)
            except BrokerRefused as error:
                refusals.append(str(error))
                was_refused.set()
                raise
            has_read.set()
            await was_refused.wait()

        app = App(handle, name="default", broker=site.with_options(), components=[Sessions(maker, join=True)])
        await site.handled(app, range(2))
    assert "two handlers use one session at the same time" in refusals[0]
    assert balances(site) == {0: 99, 1: 99}
