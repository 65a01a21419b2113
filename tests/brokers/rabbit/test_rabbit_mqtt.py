"""Paho and RabbitMQ's plugin judge the page on MQTT."""

import asyncio
from contextlib import contextmanager

import pytest
from paho.mqtt.client import CallbackAPIVersion, Client

from tests.helpers import eventually
from tests.manual.blocks import ROOT, Page
from tests.manual.test_examples import URL
from tests.services import rabbit as services
from tests.services._homes import free_port

pytestmark = [pytest.mark.rabbit, pytest.mark.timeout(300)]


@pytest.fixture
def port():
    return free_port()


@pytest.fixture
def node(services_directory, port):
    settings = {"mqtt.listeners.tcp.1": f"127.0.0.1:{port}"}
    with services.own(services_directory, settings=settings, plugins=["rabbitmq_mqtt"]) as node:
        yield node


@contextmanager
def device_of(node, port):
    device = Client(CallbackAPIVersion.VERSION2)
    device.username_pw_set(node.facts.user, node.facts.password)
    device.connect_async("127.0.0.1", port)
    device.loop_start()
    try:
        yield device
    finally:
        device.disconnect()
        device.loop_stop()


async def report(device, readings):
    await eventually(device.is_connected, 120)
    sent = [device.publish("sensors/7/temperature", str(degrees), qos=1) for degrees in readings]
    await eventually(lambda: all(one.is_published() for one in sent))


@pytest.mark.long
async def test_the_page_of_the_manual(node, port, monkeypatch):
    monkeypatch.setenv(URL, node.facts.url)
    recorded = []
    page = {"print": lambda *reading: recorded.append(reading)}
    exec(Page(ROOT / "docs/how-to/other-clients.md").file("sensors.py"), page)
    with device_of(node, port) as device:
        await report(device, [-1])  # before the queue exists
        async with page["app"].running():
            pass
        await report(device, range(35))
    await asyncio.to_thread(node.kill)
    await asyncio.to_thread(node.start)

    heard = []
    async with page["app"].running():
        await eventually(lambda: len(recorded) >= 35)
    with device_of(node, port) as device:
        device.on_subscribe = lambda *_: heard.append("subscribed")
        device.on_message = lambda _, __, message: heard.append(message.payload)
        await report(device, [35])
        device.subscribe("sensors/7/fan", qos=1)
        await eventually(lambda: heard)
        async with page["app"].running():
            await eventually(lambda: len(heard) == 2)
    assert heard[1] == b'"on"'
    assert recorded == [("sensors.7.temperature", degrees) for degrees in range(36)]
