"""The look of ``on_dead_letter=`` at the marks of its subscriber, on real databases."""

import asyncio

import pytest
from sqlalchemy.orm import Session

from streamfw import App, DeadLetter, Message, subscriber
from streamfw.administration import Administration
from streamfw.contracts.store.marks import MarkStore
from streamfw.engine.runtime.handler_transaction import TransactionLayer
from streamfw.inbox import Inbox
from streamfw.inbox.mark_ids import MarkScope
from streamfw.outcome import ACK
from streamfw_postgres import Wal
from tests.features.transactions.sites import AT_ONCE, Site
from tests.helpers import eventually

pytestmark = pytest.mark.slow
WAITING = {
    "postgresql": "select 1 from pg_stat_activity where datname = current_database() and wait_event = 'transactionid'",
    "mysql": "select 1 from information_schema.processlist where db = database() and info like 'insert into%mark%'",
}


async def letters_of(app, name):
    return await (await Administration.of(app.connection()).dead_letters(f"{name}.dead")).list()


@pytest.mark.sampled
@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize(
    ("kind", "options"), [("postgres", {}), ("postgres", {"isolation": "repeatable_read"}), ("mysql", {})]
)
async def test_the_refund_waits_for_an_open_transaction_and_leaves_no_mark(kind, options, commits, request):
    if kind == "postgres":
        site = Site("postgresql", request.getfixturevalue("database"))
        options = {"auto_migrate": "true", **options}
    else:
        site = Site(kind, request.getfixturevalue(kind))
    refunds = []

    def refund(order: int, session: Session) -> None:
        refunds.append(order)

    @subscriber("orders", transactional=True, max_age=1, backoff=AT_ONCE, on_dead_letter=refund)
    async def ship(order: int) -> None: ...

    brokers = {"default": "memory://", "db": site.with_options(**options)}
    async with App(ship, name="shop", brokers=brokers, store="db").running() as app:
        store = app.connection("db")
        mark = MarkScope("shop", "default", 600).mark_id("a", Message(name="orders", body=b"1", message_id="a"))
        async with store.transaction() as unit:
            await MarkStore.of(store).marks().add("shop/orders", [mark], unit)
            await app.publish("orders", 1, message_id="a", headers={"streamfw-due": "1"})
            await eventually(lambda: asyncio.to_thread(lambda: refunds or site.sql(WAITING[site.name])))
            assert refunds == []
            if commits:
                await unit.finish(ACK)
        await eventually(lambda: letters_of(app, "orders"))
    assert refunds == ([] if commits else [1])
    table = "streamfw.inbox" if kind == "postgres" else "streamfw_mark"
    assert len(site.sql(f"select 1 from {table}")) == 1  # that of the commit, or that of the refund


@pytest.mark.postgres
@pytest.mark.parametrize("commits", [True, False])
async def test_the_mark_of_a_letter_in_a_fan_out_is_no_commit(database, migrated, commits, monkeypatch):
    site = Site("postgresql", database)
    site.sql("create publication sales for table sale")
    transact = TransactionLayer._run_in_transaction
    refunds = []

    async def lose_the_answer(self, run, given):
        result = await transact(self, run, given)
        return DeadLetter("too late") if given.name == "sale" else result

    async def refund(letter: Message) -> None:
        refunds.append(letter.message_id)

    source = Wal("sale", slot=f"reader_{database.database}", publication="sales")
    await asyncio.to_thread(site.sql, f"select pg_create_logical_replication_slot('{source.slot}', 'pgoutput')")

    @subscriber(source, transactional="default", middleware=[Inbox()], on_dead_letter=refund)
    async def ship(change: Message) -> None:
        if not commits:
            raise DeadLetter("no such address")

    monkeypatch.setattr(TransactionLayer, "_run_in_transaction", lose_the_answer)
    async with App(ship, name="shop", broker=site.with_options()).running() as app:
        await app.pause(refund)
        await asyncio.to_thread(site.sql, "insert into sale values (1)")
        await eventually(lambda: app.build().subscribers[0].pump.counters.settled)
        assert await asyncio.to_thread(site.sql, "select 1 from streamfw.inbox")
        await app.resume(refund)
        await eventually(lambda: letters_of(app, "sale"))
    assert len(refunds) == (0 if commits else 1)
