"""The writes of a failed call never commit, whatever middleware makes of its failure."""

import asyncio
from contextlib import nullcontext, suppress
from functools import partial
from typing import Annotated

import pytest

from streamfw import Ack, App, Batch, Retry, SharedCommit, UnitConnection, subscriber
from streamfw.component import Component
from streamfw.inbox import Inbox
from streamfw.testing import TestApp

from .sites import KINDS

everywhere = pytest.mark.parametrize("site", ["sqlite", "postgres", "mysql"], indirect=True)
locally = pytest.mark.parametrize("site", ["sqlite", "postgres"], indirect=True)


async def forgets(message, call_next):
    await call_next(message)


async def swallows(message, call_next):
    with suppress(Exception):
        return await call_next(message)


async def returns_ack(message, call_next):
    await swallows(message, call_next)
    return Ack()


async def raises_ack(message, call_next):
    await swallows(message, call_next)
    raise Ack


class Transfers:
    """Order `n` writes the rows `10 * n` and `10 * n + 1`. Orders 2 to 4 fail in between, each in its own way."""

    def __init__(self):
        self.calls = []
        self.steps = []

    async def work(self, n, access):
        self.calls.append(n)
        await access.write(10 * n)
        await access.flush()
        await access.publish(n)
        await access.after_commit(partial(self.steps.append, n))
        if n == 2:
            raise KeyError
        if n == 3:
            return Retry()
        await access.write(-1 if n == 4 else 10 * n + 1)  # The row -1 exists.
        await access.flush()
        if n == 5:
            raise Ack
        return None

    async def run(self, site, kind, middleware, **options):
        """Handle the orders 1 to 5, and check that only the successful ones have left effects."""
        async with site.subscriber(kind, self.work, attempts=1, middleware=middleware, **options) as (handler, parts):
            self.app = App(handler, name="bank", broker=site.with_options(), components=parts)
            await site.handled(self.app, [1, 2, 3, 4, 5])
        assert (site.sales(), site.waiting("sold"), sorted(self.steps)) == ([10, 11, 50, 51], [1, 5], [1, 5])


@pytest.mark.sampled
@everywhere
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("middleware", "dead"), [([forgets, swallows], [2, 3, 4]), ([returns_ack], []), ([forgets, raises_ack], [])]
)
async def test_half_a_transfer_is_rolled_back(site, kind, middleware, dead):
    transfers = Transfers()
    await transfers.run(site, kind, middleware)
    assert site.waiting("orders.dead") == dead
    assert sorted(transfers.calls) == [1, 2, 3, 4, 5]


@pytest.mark.sampled
@everywhere
@pytest.mark.parametrize(("layer", "dead"), [(swallows, [2, 3, 4]), (returns_ack, [])])
async def test_in_a_shared_commit_with_an_inbox(site, layer, dead):
    await Transfers().run(site, "raw", [Inbox(), layer], commit=SharedCommit(5, 600))
    assert site.waiting("orders.dead") == dead


@pytest.mark.sampled
@everywhere
@pytest.mark.parametrize("kind", KINDS)
async def test_what_middleware_publishes_in_place_of_the_work_commits(site, kind):
    transfers = Transfers()

    async def parks(message, call_next):
        with suppress(Exception):
            if await call_next(message) is None:
                return None
        if bytes(message.body) != b"5":
            await transfers.app.publish("parked", int(bytes(message.body)))
        return Ack()

    await transfers.run(site, kind, [Inbox(), parks])
    assert (site.waiting("parked"), site.waiting("orders.dead")) == ([2, 3, 4], [])


async def in_parts(batch, call_next):
    indexes = set(range(len(batch.messages)))
    for index in indexes:
        await swallows(batch.without(indexes - {index}), call_next)


async def acknowledges_parts(batch, call_next):
    await in_parts(batch, call_next)
    return Ack()


@pytest.mark.sampled
@locally
@pytest.mark.parametrize("failing", [1, 3])
@pytest.mark.parametrize(
    ("middleware", "options"),
    [
        ([returns_ack], {}),
        ([acknowledges_parts], {}),
        ([in_parts, returns_ack], {}),
        ([in_parts], {"on_error": {KeyError: Ack}}),
    ],
)
async def test_the_other_messages_of_a_batch_commit_once(site, middleware, options, failing):
    @subscriber("orders", transactional=True, batch=Batch(3, wait=0.05), middleware=middleware, **options)
    async def sell(numbers: list[int], db: Annotated[object, UnitConnection()]):
        for number in numbers:
            await db.execute(f"insert into sale values ({number})")
        return [KeyError() if number == failing else None for number in numbers]

    await site.handled(App(sell, name="bank", broker=site.with_options()), [1, 2, 3])
    assert (site.sales(), site.waiting("orders.dead")) == (sorted({1, 2, 3} - {failing}), [])


@pytest.mark.sampled
@locally
@pytest.mark.parametrize(("result", "dead"), [(None, [1]), (Ack(), [])])
async def test_a_call_that_middleware_cancels_is_rolled_back(site, result, dead):
    timeouts = []

    async def impatient(message, call_next):
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                timeouts.append(timeout)
                await call_next(message)
        return result

    @subscriber("orders", transactional=True, attempts=1, middleware=[impatient])
    async def sell(number: int, db: Annotated[object, UnitConnection()]):
        await db.execute(f"insert into sale values ({number})")
        timeouts[-1].reschedule(0)
        await asyncio.Event().wait()

    await site.handled(App(sell, name="bank", broker=site.with_options()), [1])
    assert (site.sales(), site.waiting("orders.dead")) == ([], dead)


@pytest.mark.sampled
@locally
@pytest.mark.parametrize(("result", "dead"), [(None, [2]), (Ack(), [])])
async def test_a_component_that_fills_parameters_commits_no_failed_call(site, result, dead):
    class Supplier(Component):
        def claim(self, parameter, hint):
            return True if hint is complex else None

        async def fill(self, message, claimed, handler):
            with suppress(KeyError):
                await handler([1j])
            return result

    @subscriber("orders", transactional=True, attempts=1)
    async def sell(number: int, extra: complex, db: Annotated[object, UnitConnection()]):
        await db.execute(f"insert into sale values ({number})")
        if number == 2:
            raise KeyError

    await site.handled(App(sell, name="bank", broker=site.with_options(), components=[Supplier()]), [1, 2])
    assert (site.sales(), site.waiting("orders.dead")) == ([1], dead)


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("site", ["sqlite"], indirect=True)
async def test_what_middleware_publishes_in_place_of_the_work_passes_the_outbox(site, live):
    async def parks(message, call_next):
        await swallows(message, call_next)
        await app.publish("parked", 1)
        return Ack()

    @subscriber("orders", transactional="db", middleware=[parks])
    async def sell(number: int):
        await app.publish("sold", number)
        raise KeyError

    app = App(sell, name="bank", brokers={"default": "memory://", "db": site.with_options()}, outbox="db")
    async with TestApp(app, live=True) if live else TestApp(app, transaction=nullcontext) as test:
        await test.publish("orders", 1)
        await test.settle()
        assert (len(test.published("sold")), len(test.published("parked"))) == (0, 1)
