"""The examples that open the pages on the outbox, the inbox, ordering, delays, stops and logs do what they say."""

import asyncio
import importlib
import os
import sys
from pathlib import Path

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from streamfw import App, subscriber
from streamfw.testing import TestApp
from tests.helpers import PATIENCE, eventually

from .blocks import ROOT
from .stores import engine_of
from .test_docs import empty_directory  # noqa: F401
from .test_examples import URL
from .test_how_to import module_of, sql, written
from .walk import Walk

pytestmark = pytest.mark.usefixtures("empty_directory")


async def test_a_sale_waits_in_the_outbox_until_the_app_runs():
    code = written("databases/outbox").file("shop.py")
    code = code.replace("kafka://localhost:9092", "sqlite:///queues.db")
    Path("shop.py").write_text(code.replace("postgres://localhost/shop", "sqlite:///shop.db"))
    sys.modules.pop("shop", None)
    shop = importlib.import_module("shop")
    sql("create table sale (id integer)")
    arrived = []

    @subscriber("orders")
    async def collect(order: int) -> None:
        arrived.append(order)

    async with engine_of("sqlite:///shop.db") as engine, AsyncSession(engine) as session:
        await shop.sell(session, 7)
    assert sql("select (select count(*) from sale), count(*) from streamfw_message") == [(1, 1)]
    async with App(collect, name="billing", broker="sqlite:///queues.db").running(), shop.app.running():
        await eventually(lambda: arrived == [7])


async def test_a_payment_that_is_received_twice_is_booked_once(monkeypatch):
    monkeypatch.setenv(URL, "sqlite:///shop.db")
    sql("create table ledger (cents integer)")
    ledger = module_of("databases/inbox", "ledger")
    async with TestApp(ledger.app, live=True, timeout=PATIENCE) as tb:
        for payment in (("first", 100), ("first", 100), ("second", 200)):
            await ledger.receive(*payment)
            await tb.settle()
    assert sql("select cents from ledger order by cents") == [(100,), (200,)]


async def test_a_failed_transfer_holds_back_only_its_own_account(monkeypatch):
    accounts = module_of("handlers/order", "accounts")
    failures = [ConnectionError()]

    def fail_once(*words):
        if failures:
            raise failures.pop()

    monkeypatch.setattr(accounts, "print", fail_once, raising=False)
    async with TestApp(accounts.app, raise_errors=False) as tb:
        await accounts.transfer("ada", 1)
        await tb.settle()
        await accounts.transfer("ada", 2)
        await accounts.transfer("bob", 3)
        await tb.advance(60)
        assert [delivery.value for delivery in tb.assert_acked("book")] == [3, 1, 2]


async def test_only_the_unpaid_order_gets_its_reminder_after_an_hour():
    reminders = module_of("jobs/delays", "reminders")
    async with TestApp(reminders.app) as tb:
        await reminders.placed(1)
        await reminders.placed(2)
        await reminders.paid(1)
        await tb.advance(3000)
        assert not tb.received("remind")
        await tb.advance(600)
        assert [delivery.value for delivery in tb.assert_acked("remind")] == [2]


@pytest.mark.virtual_time
async def test_an_export_of_a_minute_finishes_in_the_drain(capsys):
    exports = module_of("operating/stopping", "exports")
    exports.app.use("memory://")
    async with exports.app.running() as app:
        await app.publish("exports", 60)
        await asyncio.sleep(1)
        assert capsys.readouterr().out == "export started\n"
    assert capsys.readouterr().out == "export finished\n"


@pytest.mark.slow
def test_the_log_of_a_handler_names_its_message(tmp_path):
    reader = Walk(tmp_path, os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"})
    reader.follow((ROOT / "docs/operating/observing.md").read_text())
    assert "[ship('orders'), message order-7]" in (tmp_path / "2.log").read_text()
