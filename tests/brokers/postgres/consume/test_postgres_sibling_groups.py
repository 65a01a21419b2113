"""The messages that were kept for the first groups of a queue, together with other features."""

import pytest

from streamfw import App, Message, Shared, subscriber
from streamfw.administration import Administration
from streamfw.broker import Subscription
from streamfw.contracts.unique import UniqueMessages
from streamfw_postgres import Log, PostgresBroker
from tests.helpers import eventually

pytestmark = pytest.mark.usefixtures("migrated")


async def test_a_unique_message_is_cancelled_for_all_of_them(database):
    broker = PostgresBroker(database.dsn, auto_migrate=True)
    async with App(broker=broker).running() as app, broker.connect() as connection:
        for key in "ab":
            await app.publish_unique("q", 1, unique_key=key, delay=3600)
        await connection.expect([Subscription("q", group) for group in "xy"])
        assert await UniqueMessages.of(connection).cancel("q", unique_key="a")
        assert [(one.group, one.delayed) for one in await Administration.of(connection).queues()] == [
            ("x", 1),
            ("y", 1),
        ]


async def test_a_log_is_one_of_them(database):
    broker, seen = PostgresBroker(database.dsn, auto_migrate=True, poll=0.05), []

    @subscriber("q", group="plain")
    async def plain(message: Message):
        seen.append("plain")

    @subscriber(Shared(Log("q")), group="logged")
    async def logged(message: Message):
        seen.append("logged")

    async with App(broker=broker).running() as app:
        await app.publish("q", 1)
    async with App(plain, logged, broker=broker).running():
        await eventually(lambda: sorted(seen) == ["logged", "plain"])
