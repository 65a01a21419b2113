"""Tests with both kinds of test apps. They publish plain data, so the handler is the first to validate an order."""

from decimal import Decimal
from uuid import uuid4

from shop import app, bill

from streamfw.testing import SyncTestApp, TestApp

ORDER = {"id": str(uuid4()), "total": "19.90", "placed_at": "2026-03-01T09:30:00Z", "delivery": "post"}


async def test_an_order_is_billed():
    async with TestApp(app) as tb:
        await tb.publish("orders", ORDER)
        await tb.settle()
    assert [tax.value for tax in tb.published("taxes", Decimal)] == [Decimal("3.98")]


def test_a_negative_total_becomes_a_dead_letter():
    with SyncTestApp(app) as tb, tb.expect(ValueError):
        tb.publish("orders", ORDER | {"total": "-1"})
        tb.settle()
        tb.advance(60)
    tb.assert_dead_lettered(bill, times=1, reason="a negative total")
