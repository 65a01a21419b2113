"""A message whose call has started keeps no new unique message out, because an inbox may skip it."""

import asyncio

import pytest

from streamfw import App, Retry, subscriber
from streamfw.broker import Settlement, Subscription
from streamfw.inbox import Inbox
from streamfw.outcome import RELEASE
from streamfw.outcome.postponed import Postponed
from tests.features.unique.test_unique_combined import broker, on_postgres  # noqa: F401 - fixtures
from tests.helpers import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.usefixtures("migrated")]


def outcome_of(ending):
    if ending == "outage":
        outcome = Retry(after=0, counted=False)
        outcome.error = "Unavailable: away"
        return outcome
    return {"uncounted": Retry(after=0, counted=False), "limit": Postponed(0)}.get(ending, RELEASE)


async def test_only_a_message_that_never_started_keeps_a_new_one_out(broker):  # noqa: F811
    expected = {
        ("interrupted",): "new",
        ("uncounted",): "new",
        ("outage",): "new",
        ("outage", "limit"): "new",
        ("interrupted", "limit", "prefetched"): "new",
        ("prefetched",): "kept",
        ("limit",): "kept",
    }
    found = {}
    async with App(name="shop", broker=broker).running() as app:
        for number, endings in enumerate(expected):
            name = f"q{number}"
            source = await app.connection().open(Subscription(name, "shop"))
            await app.publish_unique(name, 1, "key")
            for ending in endings:
                (delivery,) = await source.fetch(1, 1000)
                assert not delivery.headers
                delivery.interrupted = ending == "interrupted"
                assert not await source.settle([Settlement(delivery, outcome_of(ending))])
            await source.close()
            found[endings] = (await app.publish_unique(name, 2, "key")).how
    assert found == expected


async def test_the_work_is_done_although_the_inbox_skips_the_waiting_message(broker):  # noqa: F811
    seen = []
    has_failed = asyncio.Event()

    async def fail_after_the_inbox(message, call_next):
        result = await call_next(message)
        if has_failed.is_set():
            return result
        has_failed.set()
        return Retry(after=3600, counted=False)

    @subscriber("q")
    async def work(number: int) -> None:
        seen.append(number)

    async with App(
        work, name="shop", broker=broker, middleware=[fail_after_the_inbox, Inbox(mode="done")]
    ).running() as app:
        await app.publish_unique("q", 1, "key")
        await has_failed.wait()
    async with App(name="shop", broker=broker).running() as app:
        assert (await app.publish_unique("q", 2, "key")).how == "new"
    async with App(work, name="shop", broker=broker, middleware=[Inbox(mode="done")]).running():
        await eventually(lambda: seen == [1, 2])
