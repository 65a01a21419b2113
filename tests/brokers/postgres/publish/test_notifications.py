"""Whom a notification wakes, and how often a process sends one."""

import asyncio
from unittest.mock import AsyncMock, Mock, call

import pytest

from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerUnavailable
from streamfw_postgres.publish.notifications import (
    LISTENER_CHECK_INTERVAL,
    MAX_NOTIFY_INTERVAL,
    Listener,
    Notifier,
    WakeRegistry,
    notify_at_commit,
)
from tests.brokers.postgres.fakes import session, values_of
from tests.virtual_time import about, in_virtual_time, moment, now

NEW = [call(rescan=False)]
ANYWHERE = [call(rescan=True)]
LONG = "q" * 8000


@pytest.mark.parametrize(
    ("payload", "woken"),
    [
        ("n=q", [[], NEW, []]),
        ("d=q", [[], ANYWHERE, []]),
        ("c=q", [[], [*NEW, call(1e-6)], []]),
        ("n=other", [[], [], []]),
        (notify_at_commit("streamfw", LONG)[1][1][0], [[], [], ANYWHERE]),
        ("", [ANYWHERE] * 3),
    ],
)
def test_a_payload_wakes_the_sources_of_its_queue_that_do_not_stand_by(payload, woken):
    wakes = WakeRegistry()
    closed, *sources = [Mock() for _ in range(4)]
    for name, source in zip(("q", "q", "q", LONG), (closed, *sources), strict=True):
        wakes.add(name, source)
    wakes.discard("q", closed)
    wakes.on_notification(payload, but=sources[:1])
    assert [one.wake.mock_calls for one in (closed, *sources)] == [[], *woken]
    assert wakes.has_other_sources(sources[:2])
    for _ in range(2):
        wakes.discard(LONG, sources[2])
    assert not wakes.has_other_sources(sources[:2])
    assert LONG not in wakes


@pytest.mark.parametrize(
    ("kind", "busy", "at_once", "is_rush"),
    [("n", False, 1, False), ("d", False, 1, True), ("n", True, 1, True), ("n", False, 3, True)],
)
@in_virtual_time
async def test_notifications_are_bundled_only_in_a_rush(kind, busy, at_once, is_rush):
    role = session(fetch=None)
    role.busy = busy
    notifier = Notifier(role, "streamfw", Supervisor())
    for _ in range(50):
        for _ in range(at_once):
            notifier.notify("q", kind)
        await asyncio.sleep(0.0009 if is_rush else 0.002)
    await asyncio.sleep(2 * MAX_NOTIFY_INTERVAL)
    assert role.fetch.await_count == (7 if is_rush else 50)


@in_virtual_time
async def test_few_keys_are_told_to_their_owners_and_many_to_everybody():
    role = session(fetch=None)
    notifier = Notifier(role, "streamfw", Supervisor())
    for queue, keys in {"few": "ab", "many": "abcdefghi", "mixed": ["a", None]}.items():
        for key in keys:
            notifier.notify(queue, "n", is_read_here=True, key=key)
    await moment()
    role.fetch.assert_not_called()
    await notifier.close()
    ((_, *columns),) = values_of(role.fetch)
    assert set(zip(*columns, strict=True)) == {("n=few", "a"), ("n=few", "b"), ("n=many", None), ("n=mixed", None)}


@in_virtual_time
async def test_closing_waits_a_second_for_a_silent_server():
    async def silent(*_, timeout):
        await asyncio.sleep(timeout or 60)
        raise BrokerUnavailable("silent")

    role = session(fetch=silent)
    notifier = Notifier(role, "streamfw", Supervisor())
    notifier.notify("a", "n")
    notifier.notify("b", "n")
    await moment()
    began = now()
    await notifier.close()
    assert now() - began == about(1)
    assert [payloads for _, payloads in values_of(role.fetch)] == [["n=a", "n=b"]] * 2


@pytest.mark.parametrize("end", [(0, 0), BrokerUnavailable("away")], ids=["deaf", "away"])
@in_virtual_time
async def test_a_listener_checks_the_clock_and_begins_again_after_a_gap(end, monkeypatch):
    channels = "election", "schema", "own"
    election = Mock(step=asyncio.sleep, channels=channels)
    monkeypatch.setattr("streamfw_postgres.publish.notifications.LeaderElection", Mock(return_value=election))
    connection = session(add_listener=None)
    role = session(row=[(3, 100), (3, 100), (3, 5), end], close=None)
    role.run = lambda work: work(connection)
    told = Mock(turned_back=AsyncMock())
    listener = Listener(
        role, channels, 1, told.wakes, told.candidate, lambda pid: pid == 1, told.turned_back, told.burst, Supervisor()
    )
    listener.start()
    await listener.listening.wait()
    hear = dict(one.args for one in connection.add_listener.mock_calls)
    for pid, channel, payload in [
        (1, "schema", "n=ours"),
        (2, "election", "x"),
        (1, "schema", "p="),
        (2, "own", "n=q"),
    ]:
        hear[channel](connection, pid, channel, payload)
        election.on_notification.assert_called_with(channel, payload, pid)
    assert told.mock_calls == [
        call.wakes.wake_all(),
        call.burst(),
        call.wakes.on_notification("n=q", told.candidate.standby_sources),
    ]

    await asyncio.sleep(3.5 * LISTENER_CHECK_INTERVAL)
    told.turned_back.assert_awaited_once_with(about(100))
    await asyncio.sleep(0.5 * LISTENER_CHECK_INTERVAL + 0.001)
    assert not listener.listening.is_set()
    assert role.terminate.call_count == told.candidate.leave_election.call_count == 1
    await listener.listening.wait()
    assert told.wakes.wake_all.call_count == 2
    await listener.close()
    role.close.assert_awaited_once()
