from collections.abc import AsyncIterator

import fake_carrier
import notices
import pytest
import service
from db import Base, engine, new_session
from httpx import ASGITransport, AsyncClient
from messaging import OrderShipped
from sqlalchemy import text
from web import api, get_carrier
from worker import app, ship

from streamfw.testing import TestApp


@pytest.fixture
async def tb() -> AsyncIterator[TestApp]:
    async with engine.begin() as connection:
        await connection.execute(text("drop schema if exists streamfw cascade"))  # messages of earlier tests
        await connection.run_sync(Base.metadata.drop_all)
        await connection.run_sync(Base.metadata.create_all)
    carrier = AsyncClient(transport=ASGITransport(fake_carrier.api), base_url="http://carrier")
    api.dependency_overrides[get_carrier] = lambda: carrier
    async with carrier, TestApp(app, live=True, state=[carrier]) as tb:
        yield tb
    await engine.dispose()


@pytest.fixture
async def client(tb: TestApp) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(transport=ASGITransport(api), base_url="http://shop") as client:
        yield client


async def test_an_order_is_shipped(tb: TestApp, client: AsyncClient) -> None:
    assert (await client.get("/shipping-cost/Berlin")).json() == 5
    await client.post("/orders/Berlin")
    await tb.settle()  # waits until all messages are handled
    tb.assert_published("orders.shipped", OrderShipped(order_id=1, parcel="parcel-1"), times=1)


async def test_an_unknown_city_is_not_retried(tb: TestApp, client: AsyncClient) -> None:
    with tb.expect(service.NoDelivery):
        await client.post("/orders/Atlantis")
        await tb.settle()
    tb.assert_dead_lettered(ship, times=1)


async def test_a_rollback_publishes_nothing(tb: TestApp) -> None:
    async with new_session() as session:
        await service.place_order(session, "Berlin")
        await session.rollback()
    await tb.settle()
    assert not tb.received(ship)


async def test_the_report_runs(tb: TestApp) -> None:
    await app.fire(notices.report)
    await tb.settle()
    tb.assert_acked(notices.report, times=1)
