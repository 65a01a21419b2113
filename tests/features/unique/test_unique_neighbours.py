"""A unique publish, `cancel` and `reschedule` change one message, for all its groups, and leave its neighbours."""

import asyncio
from itertools import product

import pytest

from streamfw import App, subscriber
from streamfw.administration import Administration
from streamfw.errors import Duplicate
from streamfw.message import EXPIRES
from tests.helpers import eventually
from tests.local_brokers import add_groups, waiting

HOUR = 3600
GROUPS = ("billing", "shipping")


async def counts(app, name):
    """Return the numbers of due and of delayed messages, which must be the same for all groups."""
    (found,) = {
        (one.waiting, one.delayed) for one in await Administration.of(app.connection()).queues() if one.name == name
    }
    return found


async def test_a_change_finds_its_message_by_name_and_identity(local_url):
    async with App(broker=local_url).running() as app:
        for by, delay in product(("message_id", "unique_key"), (0, HOUR)):
            name = f"{by}-{delay}"
            neighbour = f"{name}.eu"
            await add_groups(app, name, *GROUPS)
            for to, number in product((neighbour, name), range(3)):
                placed = await app.publish_unique(to, number, number, message_id=number, delay=delay, window=HOUR)
                assert placed.how == "new"

            assert await app.cancel(name, **{by: 0})
            assert await app.reschedule(name, HOUR - delay, **{by: 1})
            assert not await app.reschedule(name, 0, **{by: 0})
            assert await counts(app, name) == (1, 1)
            assert await counts(app, neighbour) == ((0, 3) if delay else (3, 0))
            for group in GROUPS:
                assert [int(one.body) for one in await waiting(app, name, group)] == ([1, 2] if delay else [2, 1])
            again = [await app.publish_unique(to, 9, key) for to, key in [(neighbour, 0), (name, 1), (name, 0)]]
            assert [one.how for one in again] == ["kept", "kept", "new"]


async def test_a_replacement_has_only_its_own_options(local_url):
    steps = [
        {"headers": {"tenant": "acme"}, "expires": HOUR},
        {},
        {"key": "ada", "headers": {"tenant": "globex"}},
        {"key": "ada", "delay": HOUR},
        {"key": "ada"},
        {"key": "ada", "priority": -1},
        {"priority": 1},
    ]
    async with App(broker=local_url).running() as app:
        await add_groups(app, "q", *GROUPS)
        await app.publish_unique("q", "neighbour", "other")
        for number, options in enumerate(steps):
            placed = await app.publish_unique("q", number, "key", if_waiting="replace", **options)
            assert placed.how == ("replaced" if number else "new")
            assert await counts(app, "q") == ((1, 1) if "delay" in options else (2, 0))
            for group in GROUPS:
                message = (await waiting(app, "q", group))[0 if options.get("priority") == -1 else 1]
                assert (message.message_id, int(message.body)) == (placed.message_id, number)
                assert message.key == options.get("key")
                assert message.headers.get("tenant") == options.get("headers", {}).get("tenant")
                assert (EXPIRES in message.headers) == ("expires" in options)
        with pytest.raises(Duplicate) as refused:
            await app.publish_unique("q", 0, "key", if_waiting="reject")
        assert refused.value.message_id == placed.message_id


async def test_only_a_window_keeps_a_key_whose_message_was_taken(local_url):
    windows = {"keep": 0, "replace": 0, "reject": 0, "brief": 0.05, "long": HOUR}
    begun = []
    may_end = asyncio.Event()

    @subscriber("q", workers=len(windows))
    async def work(key: str) -> None:
        begun.append(key)
        await may_end.wait()

    async def is_free(key, **options):
        return (await app.publish_unique("q", key, key, **options)).how == "new"

    async with App(work, name="default", broker=local_url, drain_timeout=1).running() as app:
        for key, window in windows.items():
            assert await is_free(key, window=window, message_id=key)
        await eventually(lambda: len(begun) == len(windows))
        for identity in ({"unique_key": "long"}, {"message_id": "long"}):
            assert not await app.cancel("q", **identity)
            assert not await app.reschedule("q", HOUR, **identity)
            await app.publish_unique("neighbour", 1, "long", message_id="long", window=HOUR)
            assert await app.cancel("neighbour", **identity)
        await app.publish_unique("q", "other", "other", message_id="other", delay=HOUR, window=HOUR)
        assert await app.cancel("q", message_id="other")

        for mode in ("keep", "replace", "reject"):
            assert await is_free(mode, if_waiting=mode)
        for mode in ("keep", "replace", "keep"):
            assert not await is_free("long", if_waiting=mode)
        await eventually(lambda: is_free("brief", window=HOUR), message="a kept publish does not extend the window")
        assert not await is_free("brief")
        may_end.set()
