"""A unique publish waits for the transaction that holds its key, and sweeps outlast errors."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerClosed, BrokerUnavailable
from streamfw.message import Outgoing, Placed, Unique
from streamfw_postgres.unique.keys import SWEEP_INTERVAL, PostgresUniqueMessages, UniqueKeys
from tests.brokers.postgres.fakes import locked, session, values_of
from tests.virtual_time import in_virtual_time, now

SETTINGS = Mock(command_timeout=10, max_body=100, schema="streamfw")


async def publish(role):
    message = Outgoing(name="q", body=b"", message_id="m", unique=Unique("u"))
    assert await UniqueKeys(role, Mock(), SETTINGS).publish(message) is None
    return message.unique.placed


@in_virtual_time
async def test_only_a_locked_key_is_tried_again():
    role = session(value=[locked(), locked(), ["new", "m"]])
    assert await publish(role) == Placed("new", "m")
    assert [alone for *_, alone, _ in values_of(role.value)] == [True] * 3
    with pytest.raises(BrokerUnavailable, match="away"):
        await publish(session(value=[BrokerUnavailable("away"), ["new", "m"]]))


@in_virtual_time
async def test_the_tries_end_after_the_command_timeout():
    began = now()
    with pytest.raises(BrokerUnavailable, match=r"an open transaction .* command_timeout=10 s"):
        await publish(session(value=[locked()] * 30))
    assert 10 < now() - began <= 10.5


@in_virtual_time
async def test_sweeps_read_all_pages_and_end_only_with_their_connection(caplog):
    caplog.set_level("INFO", "streamfw")
    role = session(value=[BrokerUnavailable("away"), False, True, ["q", "a"], ["q", "b"], None, BrokerClosed("closed")])
    tasks = Supervisor()
    UniqueKeys(role, Mock(), SETTINGS).start_sweeping(tasks)
    await asyncio.sleep(SWEEP_INTERVAL - 1)
    assert role.value.await_count == 1
    assert "finished messages failed: away" in caplog.text
    await asyncio.sleep(SWEEP_INTERVAL + 1.01)
    assert values_of(role.value)[3:] == [("", "")], "publishes get a turn between two pages"
    assert "works again" in caplog.text
    await asyncio.sleep(3 * SWEEP_INTERVAL)
    assert values_of(role.value)[4:] == [("q", "a"), ("q", "b"), ()]
    assert not tasks.tasks


@pytest.mark.parametrize(("moved", "woken"), [(None, []), ([("1", None)], ["q"])])
async def test_rescheduling_wakes_the_subscribers_after_its_commit(moved, woken):
    connection = session(fetchval=[moved, 1])
    access = Mock(
        settings=SETTINGS, require_tables=AsyncMock(), admin_connection=Mock(atomically=lambda work: work(connection))
    )
    names = []
    assert await PostgresUniqueMessages(access, names.append).reschedule("q", 0, unique_key="u") is bool(moved)
    assert names == woken
