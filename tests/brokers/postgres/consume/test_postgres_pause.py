"""Pausing a queue in the database, for all processes."""

import asyncio

import pytest

from tests.brokers.postgres.postgres_kit import ack, bodies, fetch, kit
from tests.helpers import BEFORE_TIMERS, eventually
from tests.services.postgres import Postgres

pytestmark = pytest.mark.usefixtures("migrated")


@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_a_paused_group_gets_nothing_until_it_is_resumed(database: Postgres, form: str) -> None:
    """In every process, at once, and also in one that starts meanwhile. Other groups continue."""
    async with kit(database, form=form, poll=30.0) as on, kit(database, form=form, poll=30.0) as elsewhere:
        source, other = await on.open("q"), await elsewhere.open("q", "other")
        waiting, others = asyncio.create_task(fetch(source)), asyncio.create_task(fetch(other))
        await asyncio.sleep(0.1)
        assert await elsewhere.connection.pause("q", "g") == ["g"]
        assert await elsewhere.connection.pause("q", "g") == ["g"]
        await eventually(lambda: "paused" in source.health().detail)
        later = await elsewhere.open("q")
        also = asyncio.create_task(fetch(later))
        await on.publish("q", b"1")
        assert bodies(await asyncio.wait_for(others, BEFORE_TIMERS)) == [b"1"]
        await asyncio.sleep(0.3)
        assert not waiting.done()
        assert not also.done()
        assert await on.connection.resume("q") == ["g", "other"]
        done, _ = await asyncio.wait({waiting, also}, timeout=BEFORE_TIMERS, return_when=asyncio.FIRST_COMPLETED)
        assert [bodies(task.result()) for task in done] == [[b"1"]]
        await eventually(lambda: source.health().detail == "", BEFORE_TIMERS)  # the other one may have been first
        for task in (waiting, also):
            task.cancel()


async def test_messages_that_are_out_can_be_settled(database: Postgres) -> None:
    async with kit(database) as on:
        source = await on.open("q")
        await on.publish("q", b"1", b"2")
        (first,) = await fetch(source, 1)
        await on.connection.pause("q")
        assert await ack(source, [first]) == ()
        assert await on.count() == 1
        assert await on.connection.pause("unknown") == []
