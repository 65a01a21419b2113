import time

import pytest
from fastapi.testclient import TestClient
from shop import api, app, events, ship, shipped

from streamfw.testing import SyncTestApp, TestApp


def wait_until_shipped(order):
    while order not in shipped:
        time.sleep(0.01)


def test_a_lifespan_after_a_publish():
    events.publish("orders", 1)
    with TestClient(api):
        wait_until_shipped(1)


def test_a_blocking_test_app_after_a_publish():
    events.publish("others", 2)
    with SyncTestApp(app) as tb:
        events.publish("orders", 3)
        tb.settle()
        tb.assert_acked(ship, times=1)
    events.publish("others", 4)


@pytest.mark.asyncio
async def test_a_test_app_after_a_publish():
    async with TestApp(app) as tb:
        await tb.publish("orders", 5)
        await tb.settle()
        tb.assert_acked(ship, times=1)


@pytest.fixture(scope="module")
def client():
    with TestClient(api) as client:
        yield client


@pytest.mark.parametrize("order", [6, 7])
def test_a_test_app_beside_the_client_of_the_module(client, order):
    with SyncTestApp(app) as tb:
        client.post(f"/orders/{order}")
        tb.settle()
        assert [message.value for message in tb.received(ship)] == [order]


def test_a_second_client_inside_a_test_app(client):
    with SyncTestApp(app), TestClient(api) as second:
        assert second.post("/orders/9").is_success


def test_the_client_alone(client):
    client.post("/orders/8")
    wait_until_shipped(8)
    assert shipped == [1, 3, 5, 6, 7, 8]
