"""The oracle allows two results for a message: it is right, or it is a dead letter and has stored nothing."""

import os

import pytest
from sqlalchemy import create_engine

from streamfw import App, SharedCommit, subscriber
from streamfw.orm.sqlalchemy import Sessions
from tests.features.transactions.conftest import site  # noqa: F401
from tests.features.transactions.layered import maker_of
from tests.features.transactions.sites import AT_ONCE

from .programs import OPENING_BALANCE, PAYMENTS, Base, Program, Shop, amount_of, generated

# ruff: noqa: F811

SEEDS = range(int(os.environ.get("TEST_SEEDS", "1")))
KINDS = ["async", "def", "to_thread"]


async def run(site, programs, kind, way="plain", workers=1):
    """Check each program's rows, and return the programs that have a dead letter."""
    engine = create_engine(site.engine_url(blocking=True))
    Base.metadata.create_all(engine)
    engine.dispose()
    site.sql("insert into account values " + ", ".join(f"({n}, {OPENING_BALANCE})" for n in range(len(programs))))
    # The programs take no locks, so concurrent payments need different accounts.
    messages = range(0, len(programs) * PAYMENTS, 1 if workers == 1 else PAYMENTS)
    async with maker_of(site, blocking=kind != "async") as maker:
        shop = Shop(programs, maker.kw["bind"])
        handler = subscriber(
            "orders",
            transactional=True,
            backoff=AT_ONCE,
            attempts=2,
            workers=workers,
            middleware=[shop.repeats, shop.fails] if way == "repeated" else [shop.fails],
            commit=SharedCommit(4, 600) if way == "shared" else None,
        )(shop.handler(kind))
        app = App(handler, name="shop", broker=site.with_options(), components=[Sessions(maker, join=True)])
        await site.handled(app, messages)

    dead = site.waiting("orders.dead")
    balances = dict(site.sql("select id, balance from account"))
    orders = site.sql("select message, balance_before from purchase order by id")
    for number, program in enumerate(programs):
        paid = [(n, before) for n, before in orders if n // PAYMENTS == number]
        assert sorted(n for n, _ in paid) == [n for n in messages if n // PAYMENTS == number and n not in dead], program
        balance = OPENING_BALANCE
        for n, before in paid:
            assert before == balance, program
            balance -= amount_of(n)
        assert balances[number] == balance, program
    return [programs[n // PAYMENTS] for n in dead]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("way", ["plain", "repeated", "shared"])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("site", ["sqlite", "postgres", "mysql"], indirect=True)
@pytest.mark.cases("repetition", site=["postgres", "mysql"])
async def test_a_message_is_right_or_stores_nothing(site, kind, way, seed):
    programs = [generated(f"{seed} {site.name} {kind} {way}", number) for number in range(25)]
    refused = await run(site, programs, kind, way)
    assert [program for program in refused if program.follows_the_manual] == []


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("site", ["postgres"], indirect=True)
async def test_six_workers_store_no_wrong_result(site, kind, seed):
    await run(site, [generated(f"{seed} {kind}", number) for number in range(80)], kind, workers=6)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("site", ["postgres"], indirect=True)
async def test_six_workers_with_scoped_sessions_that_are_never_removed(site, kind, seed):
    """A thread takes its session to the next message while the transaction of the last one is still ending."""
    failures = [generated(seed, number).failure for number in range(80)]
    programs = [Program("scoped", False, "get", "attribute", "nothing", "commit", failure) for failure in failures]
    assert await run(site, programs, kind, workers=6) == []
