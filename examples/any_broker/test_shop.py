"""Messages stay in memory, whichever broker is configured. The table of DATABASE_URL is recreated.

pip install pytest pytest-asyncio
DATABASE_URL=sqlite+aiosqlite:///test.db pytest -o asyncio_mode=auto
"""

from collections.abc import AsyncIterator

import pytest
from customers import place
from shop import HOUR, Order, app, greet, invoice, remind, report, sell, ship
from tables import Base, engine

from streamfw.testing import TestApp


@pytest.fixture
async def tb() -> AsyncIterator[TestApp]:
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.drop_all)
    async with TestApp(app) as tb:
        yield tb


async def test_a_failed_attempt_sends_no_parcel(tb: TestApp) -> None:
    with tb.expect(ConnectionError):
        await place(Order(7, "ada"))
        await tb.advance(3)
    tb.assert_retried(sell, times=1)
    tb.assert_acked(ship, times=1)


async def test_only_unpaid_orders_get_a_reminder(tb: TestApp) -> None:
    for number in (1, 2):
        await place(Order(number, "ada"))
    await tb.settle()
    await tb.publish("payments", 1)
    await tb.settle()
    assert not await app.reschedule("reminders", HOUR, message_id="reminder-1")
    assert await app.reschedule("reminders", 1, message_id="reminder-2")
    await tb.advance(2)
    assert [one.value for one in tb.assert_acked(remind)] == [Order(2, "ada")]


async def test_the_orders_of_a_customer_share_an_invoice(tb: TestApp) -> None:
    for number in (1, 2):
        await place(Order(number, "ada"))
    await tb.settle()
    assert await app.reschedule("invoices", 0, unique_key="ada")
    await tb.advance(2)
    tb.assert_acked(invoice, times=1)


async def test_a_newsletter_is_sent_once(tb: TestApp, capsys: pytest.CaptureFixture[str]) -> None:
    for _ in range(2):
        await tb.publish("newsletters", "ada", message_id="the same")
        await tb.settle()
    tb.assert_acked(greet)
    assert capsys.readouterr().out == "a newsletter for ada\n"


async def test_the_books_are_closed_regularly(tb: TestApp) -> None:
    await tb.advance(6)
    tb.assert_acked(report, times=3)
