"""The handler of ``on_dead_letter=`` drains after its subscriber."""

import asyncio
from contextlib import nullcontext

import pytest

from streamfw import App, DeadLetter, Retry, Template
from streamfw.administration import Administration
from streamfw.memory import MemoryBroker
from tests.helpers import PATIENCE, eventually
from tests.virtual_time import elapsed, in_virtual_time

from .cell import cells
from .forms import FORMS, LONG_SECONDS
from .test_templates import PLAIN, SERVERS

REMAIN = "dead letters still wait"


class LastingBroker(MemoryBroker):
    """Stands for a broker whose messages outlast the process, and runs in virtual time."""

    process_local = False


def pumps_of(app):
    """Return the pumps of the subscriber and of its letters' handler. A store adds further subscribers."""
    (handler,) = [subscriber for subscriber in app.build().subscribers if subscriber.letters_of is not None]
    return handler.letters_of.pump, handler.pump


async def fail_during_the_drain(cell, refund, is_template, drain_timeout=PATIENCE, is_paused=False):
    """Return the number of listed letters."""
    form = FORMS[cell.form]
    brokers = form.brokers(cell.site, LONG_SECONDS)
    app = App(name=cell.site.name, brokers=brokers, store=form.app_store, watchdog=None, drain_timeout=drain_timeout)
    name = f"{cell.site.name}.acme"
    has_begun = asyncio.Event()

    @app.subscriber(Template(f"{cell.site.name}.{{tenant}}") if is_template else name, on_dead_letter=refund)
    async def ship(order: int) -> None:
        (own,) = [one for one in app.build().subscribers if one.subscription.name == name]
        has_begun.set()
        await eventually(lambda: own.pump.state == "draining")
        raise DeadLetter("no such address")

    async with app.running(), app.subscribe(ship, tenant="acme") if is_template else nullcontext():
        if is_paused:
            await app.pause(refund)
        await app.publish(name, 1)
        await has_begun.wait()
    return len(await (await Administration.of(cell.client.connection()).dead_letters(f"{name}.dead")).list())


@pytest.mark.sampled
@pytest.mark.parametrize("is_template", [True, False])
@cells(f"memory-none {SERVERS}", among=PLAIN)
async def test_the_last_message_is_refunded(cell, is_template, caplog):
    refunds = []

    async def refund(order: int) -> None:
        refunds.append(order)

    assert await fail_during_the_drain(cell, refund, is_template) == 1
    assert refunds == [1]
    assert REMAIN not in caplog.text


@cells(f"memory-none {SERVERS}", among=PLAIN)
async def test_a_refund_that_is_not_due_is_left_with_a_warning(cell, caplog):
    async def refund(order: int) -> None:
        raise Retry(after=3600)

    assert await fail_during_the_drain(cell, refund, is_template=True, drain_timeout=3600) == 0
    assert caplog.text.count(REMAIN) == 1


@pytest.mark.slow
@cells(SERVERS, among=PLAIN)
async def test_a_stop_leaves_a_backlog_to_the_next_run(cell, caplog):
    refunds = []
    seconds = 0.6

    async def refund(order: int) -> None:
        await has_backlog.wait()
        await asyncio.sleep(seconds)
        refunds.append(order)

    form = FORMS[cell.form]
    has_backlog = asyncio.Event()
    app = App(name=cell.site.name, brokers=form.brokers(cell.site, LONG_SECONDS), store=form.app_store, watchdog=None)

    @app.subscriber(cell.site.name, on_dead_letter=refund)
    async def ship(order: int) -> None:
        raise DeadLetter("no such address")

    async with app.running():
        await app.publish_many(cell.site.name, list(range(30)))
        shipping, refunding = pumps_of(app)
        await eventually(lambda: shipping.counters.dead == 30 and refunding.in_flight)
        has_backlog.set()
    assert len(refunds) < 30
    assert caplog.text.count(REMAIN) == 1

    seconds = 0
    async with app.running():
        await eventually(lambda: len(refunds) >= 30)
    assert sorted(refunds) == list(range(30))


@pytest.mark.slow
@cells(SERVERS, among=PLAIN)
async def test_a_letter_that_ends_during_a_stop_is_no_backlog(cell, caplog):
    """Kafka counts it until its offset is committed."""
    if cell.form.startswith("kafka"):
        cell.site.options = {"commit_every": 30}
    refunds = []

    async def refund(order: int) -> None:
        await eventually(lambda: shipping.state != "live")
        if order == 1:
            await asyncio.sleep(1.5)
        refunds.append(order)

    form = FORMS[cell.form]
    app = App(name=cell.site.name, brokers=form.brokers(cell.site, LONG_SECONDS), store=form.app_store, watchdog=None)

    @app.subscriber(cell.site.name, on_dead_letter=refund)
    async def ship(order: int) -> None:
        if order == 2:
            await eventually(lambda: refunds)
            await asyncio.sleep(1)
        raise DeadLetter("no such address")

    async with app.running():
        shipping, refunding = pumps_of(app)
        await app.publish(cell.site.name, 1)
        await eventually(lambda: refunding.worker_pool.running_messages)
        await app.publish(cell.site.name, 2)
        await eventually(lambda: shipping.worker_pool.running_messages)
    assert refunds == [1, 2]
    assert REMAIN not in caplog.text


@pytest.mark.parametrize("is_template", [True, False])
@cells("memory-none", among=["memory-none"])
async def test_a_paused_refund_is_left_with_a_warning(cell, is_template, caplog):
    async def refund(order: int) -> None: ...

    assert await fail_during_the_drain(cell, refund, is_template, is_paused=True) == 0
    assert caplog.text.count(REMAIN) == 1


@pytest.mark.slow
@cells("memory-none", among=["memory-none"])
async def test_a_hanging_refund_ends_with_the_drain(cell, caplog):
    async def refund(order: int) -> None:
        await asyncio.Event().wait()

    assert await fail_during_the_drain(cell, refund, is_template=True, drain_timeout=2) == 0
    assert caplog.text.count(REMAIN) == 1


@pytest.mark.parametrize(("letters", "is_away", "most_seconds"), [(100, False, 19), (2, True, 12)])
@in_virtual_time
async def test_a_backlog_or_an_outage_does_not_use_up_the_drain(letters, is_away, most_seconds, caplog):
    running = []

    async def refund(order: int) -> None:
        running.append(order)
        await asyncio.sleep(1.3)
        running.remove(order)
        if is_away:
            raise Retry(after=0, counted=False)

    app = App(name="default", broker=LastingBroker(), watchdog=None, drain_timeout=30)

    @app.subscriber(Template("orders.{tenant}"), on_dead_letter=refund)
    async def ship(order: int) -> None:
        raise DeadLetter("no such address")

    async with app.running(), app.subscribe(ship, tenant="acme"):
        await app.publish_many("orders.acme", list(range(letters)))
        await asyncio.sleep(1)
    assert running == [], "a refund was cancelled"
    assert elapsed() < most_seconds
    assert caplog.text.count(REMAIN) == 1


async def refunds_of_a_stop(handler_seconds, refund_seconds, closes_first=False, first_retry=None, broker=None):
    """Stop at the time 1. Return when each refund began, by its order. The orders fail after `handler_seconds`."""
    begun = {}
    retried = set()

    async def refund(order: int) -> None:
        if first_retry is not None and not handler_seconds[order] and order not in retried:
            retried.add(order)
            raise Retry(after=first_retry)
        assert order not in begun
        begun[order] = elapsed()
        await asyncio.sleep(refund_seconds)

    app = App(name="default", broker=broker or LastingBroker(), watchdog=None, drain_timeout=300)

    @app.subscriber(Template("orders.{tenant}"), workers=8, on_dead_letter=refund)
    async def ship(order: int) -> None:
        await asyncio.sleep(handler_seconds[order])
        raise DeadLetter("no such address")

    async with app.running():
        subscription = await app.subscribe(ship, tenant="acme")
        await app.publish_many("orders.acme", list(range(len(handler_seconds))))
        await asyncio.sleep(1)
        if closes_first:
            await subscription.close()
    return begun


@pytest.mark.slow
@pytest.mark.parametrize("refund_seconds", [0.03, 0.3, 4])
@pytest.mark.parametrize("running", [[], [1.5], [5, 5, 6]])
@in_virtual_time
async def test_older_letters_begin_only_in_the_first_second_of_a_stop(running, refund_seconds, caplog):
    begun = await refunds_of_a_stop([0] * 100 + running, refund_seconds)
    assert max(begun.values()) <= 2.01
    assert elapsed() < max([2 + refund_seconds, *running]) + 0.5
    assert caplog.text.count(REMAIN) == 1


@in_virtual_time
async def test_older_letters_that_become_due_during_a_stop_do_not_prolong_it(monkeypatch):
    monkeypatch.setattr("streamfw.memory.store.clock", asyncio.get_running_loop().time)
    await refunds_of_a_stop([0] * 100 + [5], 0.3, first_retry=3)
    assert elapsed() < 6


@pytest.mark.parametrize("older", [0, 2, 5])
@in_virtual_time
async def test_a_stop_handles_all_letters_of_its_own_drain(older, caplog):
    running = [1.2, 1.2, 1.9, 4, 4, 4, 9]
    assert len(await refunds_of_a_stop([0] * older + running, 0.3)) == older + len(running)
    assert REMAIN not in caplog.text


@in_virtual_time
async def test_a_subscription_that_closes_works_off_its_older_letters(caplog):
    assert len(await refunds_of_a_stop([0] * 100, 0.3, closes_first=True)) == 100
    assert REMAIN not in caplog.text


@in_virtual_time
async def test_a_stop_works_off_older_letters_that_would_end_with_the_process(caplog):
    assert len(await refunds_of_a_stop([0] * 100, 0.3, broker="memory://")) == 100
    assert REMAIN not in caplog.text


@in_virtual_time
async def test_a_refund_that_fails_because_of_the_stop_keeps_attempts_for_the_next_run(caplog, monkeypatch):
    monkeypatch.setattr("streamfw.memory.store.clock", asyncio.get_running_loop().time)
    is_stopping = False
    refunds = []

    async def refund(seconds: int) -> None:
        if is_stopping:
            raise ConnectionError("the gateway stops with the app")
        refunds.append(seconds)

    app = App(broker="memory://", watchdog=None, drain_timeout=300)

    @app.subscriber("orders", workers=2, on_dead_letter=refund)
    async def ship(seconds: int) -> None:
        await asyncio.sleep(seconds)
        raise DeadLetter("no such address")

    async with app.running():
        await app.publish_many("orders", [2, 100])
        await asyncio.sleep(1)
        is_stopping = True
    is_stopping = False
    async with app.running():
        await asyncio.sleep(60)
    assert sorted(refunds) == [2, 100]
    assert caplog.text.count(REMAIN) == 1
