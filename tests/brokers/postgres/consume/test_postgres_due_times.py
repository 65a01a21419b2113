"""On Postgres, delayed and retried messages are delivered when they are due, and not only at the next poll."""

import asyncio
import math
from typing import cast
from unittest.mock import AsyncMock

import pytest

from streamfw import App, Message, Retry, subscriber
from streamfw.errors import Unavailable
from streamfw.vocabulary.queue_table import Form
from streamfw_postgres import PostgresBroker
from streamfw_postgres.consume.claiming import Claimer
from tests.brokers.postgres.postgres_kit import kit
from tests.helpers import eventually
from tests.services.postgres import Postgres

pytestmark = pytest.mark.usefixtures("migrated")

WITHIN = 15.0  # seconds; the poll would take longer


@pytest.fixture(params=["lease", "rowlock"])
def broker(request: pytest.FixtureRequest, database: Postgres) -> PostgresBroker:
    return PostgresBroker(database.dsn, auto_migrate=True, form=cast(Form, request.param), poll=60.0)


async def test_a_delayed_message_that_was_published_together_with_others(broker: PostgresBroker) -> None:
    handled: list[int] = []

    @subscriber("orders")
    async def ship(order: int) -> None:
        handled.append(order)

    app = App(ship, name="default", broker=broker)
    async with app.running():
        delays = (0.0, 0.0, 0.4, 0.0, 0.8)
        await asyncio.gather(*(app.publish("orders", n, delay=delay) for n, delay in enumerate(delays)))
        await eventually(lambda: len(handled) == len(delays), WITHIN)
    assert handled[-2:] == [2, 4]


async def test_retries_with_different_pauses_that_are_settled_together(broker: PostgresBroker) -> None:
    handled: list[int] = []
    begun = asyncio.Barrier(3)

    @subscriber("orders", workers=3)
    async def ship(order: int, message: Message) -> Retry | None:
        if message.attempt == 1:
            await begun.wait()
            return Retry(after=0.4 * order)
        handled.append(order)
        return None

    app = App(ship, name="default", broker=broker)
    async with app.running():
        await asyncio.gather(*(app.publish("orders", n) for n in range(3)))
        await eventually(lambda: handled == [0, 1, 2], WITHIN)


@pytest.mark.sampled
@pytest.mark.cases("slow", broker="rowlock")
@pytest.mark.parametrize("transactional", [False, True])
async def test_a_pause_that_is_over_before_the_outcome_is_written(broker: PostgresBroker, transactional: bool) -> None:
    attempts: list[int] = []

    @subscriber("orders", attempts=None, transactional=transactional)
    async def ship(order: int, message: Message) -> Retry | None:
        attempts.append(message.attempt)
        return Retry(after=0.0005 * message.attempt) if message.attempt < 30 else None

    app = App(ship, name="default", broker=broker)
    async with app.running():
        await app.publish("orders", 1)
        await eventually(lambda: len(attempts) == 30, WITHIN)
    assert attempts == list(range(1, 31))


async def test_a_tick_that_fails_is_still_due(database, monkeypatch):
    async with kit(database, poll=60) as on:
        source = await on.open("q")
        monkeypatch.setattr(source.reader.claimer, "scan", AsyncMock(side_effect=Unavailable("away")))
        for _ in range(2):
            with pytest.raises(Unavailable):
                await source.reader._scanner.tick_if_due()


async def test_one_slow_tick_does_not_postpone_the_next_wake_up(database, monkeypatch):
    async with kit(database, poll=60) as on:
        source = await on.open("q")
        monkeypatch.setattr(Claimer, "last_duration", 3.0)
        await source.reader._scanner.tick_if_due()
        source.wake(1e-6)
        assert source._timing.tick_at < asyncio.get_running_loop().time() + 1


async def test_a_source_that_stops_resting_takes_over_the_poll_that_it_asked_for(database):
    async with kit(database, poll=60) as on:
        source = await on.open("q")
        await on.connection._wakeups.listener.listening.wait()
        poller, clock = on.connection.poller, asyncio.get_running_loop().time
        await source.reader._scanner.tick_if_due()
        await eventually(lambda: poller.next_at > clock() + 30 and not poller._wants_extra)
        source._timing.relies_on_poller, source._timing.tick_at = True, math.inf
        source.wake(rescan=True)  # a delayed message was published
        source._timing.resume_ticks()  # a claim finds another one, before the poller runs
        assert source._timing.tick_at < clock() + 1
