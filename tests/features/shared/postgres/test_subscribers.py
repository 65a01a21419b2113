"""Apps on a shared log: messages that have killed their process, limits of the group, and an operator's steps."""

import asyncio

import msgspec
import pytest

from streamfw import App, Message, Shared, discarding
from streamfw.administration import Administration
from streamfw.broker import Subscription
from streamfw.brokerkit.shared.requests import SetAttempts
from streamfw.brokerkit.suspects import ALONE
from streamfw.errors import Unsupported
from streamfw_postgres import Log
from tests.helpers import eventually

LONG = 600.0
AT_ONCE = 0.001


async def crash(reader, count, *, attempts, recovered):
    """Leave the next messages as a process does that has noted these counts and was killed."""
    held = await reader.receive(count, LONG)
    assert len(held) == count
    await reader.replica.submit([SetAttempts(*one.receipt, attempts, recovered) for one in held])
    await reader.extend([(one.receipt, AT_ONCE) for one in held])


async def is_empty(reader):
    status = await reader.status()
    return (status.waiting, status.in_work, status.delayed) == (0, 0, 0)


def app_of(site):
    return App(name="g", broker=site.broker(poll=0.05))


async def test_suspects_run_one_at_a_time(site, caplog):
    reader, app, running, company = await site.reader(), app_of(site), set(), {}
    await site.send("a", "b")
    await crash(reader, 2, attempts=2, recovered=2)

    @app.subscriber(Shared(Log("jobs")), workers=4, attempts=10)
    async def work(message: Message) -> None:
        running.add(message.body)
        await asyncio.sleep(0.05)
        company[message.body] = set(running)
        running.remove(message.body)

    async with app.running():
        await eventually(lambda: is_empty(reader))
    assert company == {b"a": {b"a"}, b"b": {b"b"}}
    assert caplog.text.count("may have killed their process") == 2


@pytest.mark.slow
@pytest.mark.parametrize("dead_letter", ["jobs.dead", None])
async def test_a_message_that_has_died_alone_ends_without_its_handler(site, caplog, dead_letter):
    reader, app, handled = await site.reader(), app_of(site), []
    await site.send("killer", "other")
    await crash(reader, 1, attempts=3, recovered=ALONE + 2)

    @app.subscriber(Shared(Log("jobs")), attempts=3, dead_letter=dead_letter)
    async def work(message: Message) -> None:
        handled.append(message.body)

    async with app.running():
        await eventually(lambda: is_empty(reader))
    letters = await (await Administration.of(site.connection).dead_letters("jobs.dead")).list()
    assert handled == [b"other"]
    if dead_letter is None:
        assert not letters and "is discarded, because dead_letter=None" in caplog.text
    else:
        (letter,) = letters
        assert (letter.body, letter.key, letter.headers["streamfw-error-type"]) == (b"killer", "k", "ProcessDied")
        assert "its 3 attempts are used up" in letter.headers["streamfw-error"]


async def test_a_created_group_gets_what_is_published_before_its_first_run(site):
    app, handled = app_of(site), []

    @app.subscriber(Shared(Log("jobs", start="latest")))
    async def work(message: Message) -> None:
        handled.append(message.body)

    await site.reader("another")
    await site.send("before")
    await app.create_groups()
    await site.send("after")
    async with app.running():
        await eventually(lambda: handled)
    assert handled == [b"after"]


async def test_due_messages_are_those_that_a_stalled_subscriber_would_leave(site):
    reader = await site.reader()
    assert not await reader.due_messages()
    await site.send("a")
    await reader.scanner.poll_now()
    assert await reader.due_messages()
    (held,) = await reader.receive(1, LONG)
    assert not await reader.due_messages(), "another process is at work on it"
    await reader.extend([(held.receipt, AT_ONCE)])
    await eventually(reader.due_messages)


async def test_a_message_that_was_never_delivered_cannot_be_discarded_alone(site):
    reader, group = await site.reader(), Subscription("jobs", "g")
    await site.send("a", message_id="m1")
    with pytest.raises(Unsupported, match="before its first delivery: let the handler raise Drop"):
        await discarding.discard(site.connection, group, "m1")
    assert (await discarding.discard(site.connection, group, "unknown")).count == 0
    assert [one.message_id for one in await reader.receive(1, LONG)] == ["m1"]


@pytest.mark.slow
@pytest.mark.parametrize("others", [False, True])
async def test_a_purge_takes_delayed_messages_only_from_the_only_group(site, others):
    await site.reader()
    if others:
        await site.reader("another")
    await site.send("due")
    async with app_of(site).running() as app:
        await app.publish("jobs", 2, delay=LONG)
    removed = await discarding.purge(site.connection, Subscription("jobs", "g"))
    assert removed.count == (1 if others else 2)
    assert any("delayed messages stay" in note for note in removed.notes) == others


async def test_a_group_at_its_limit_of_leases_says_so(site):
    app, go_on, begun = app_of(site), asyncio.Event(), []

    @app.subscriber(Shared(Log("jobs")), workers=4)
    async def work(message: Message) -> None:
        begun.append(message.body)
        await go_on.wait()

    await site.reader("another")
    await site.send("a", "b", "c")
    async with app.running():
        (source,) = app.connection().shared_sources
        await eventually(lambda: len(begun) == 3)
        backlog = source.reader.replica.machine.backlog
        backlog.limits = msgspec.structs.replace(backlog.limits, leased=3)
        health = source.health()
        assert not await source.due_messages()
        go_on.set()
        await eventually(lambda: source.health().state != "limited")
    assert (health.ok, health.state, health.detail) == (True, "limited", "the group has reached its limit leased=3")
