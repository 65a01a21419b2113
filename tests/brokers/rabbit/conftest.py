"""Fixtures of the tests of brokers: a RabbitMQ, and somebody else beside it."""

from collections.abc import AsyncIterator

import pytest

from streamfw_rabbit.connection import RabbitConnection
from tests.brokers.rabbit.rabbit_broker_kit import Raw, connected, raw
from tests.services.rabbit import Rabbit


@pytest.fixture
async def connection(rabbit: Rabbit) -> AsyncIterator[RabbitConnection]:
    async with connected(rabbit) as opened:
        yield opened


@pytest.fixture
async def other(rabbit: Rabbit) -> AsyncIterator[Raw]:
    async with raw(rabbit) as opened:
        yield opened
