"""The health of an app whose outbox needs replication slots, on a primary or on a standby."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from streamfw_postgres.outbox.slot_health import OutboxSlotHealth
from streamfw_postgres.publish.emit_slots import MISSING, READY, STATE_SQL, EmitSlots
from tests.virtual_time import in_virtual_time

from .rig import running

hosts = pytest.mark.parametrize("log_host", [None, "standby"])


def server(states, read=()):
    async def value(sql, slot):
        return states.get(slot, MISSING) if sql == STATE_SQL else slot in read

    return AsyncMock(value=value)


async def begun(log_host, states, needed=(), read_on_primary=()):
    slots = EmitSlots(Mock(log_host=log_host, address="postgres://db/shop"))
    slots.needed.update(needed)
    slots.new_standby_connection = Mock(return_value=server(states))
    primary = server({} if log_host else states, read_on_primary)
    component = OutboxSlotHealth("db", slots, ["a", "b", "c"], ["dropped", "former"])
    await component.begin(Mock(connection=lambda name: Mock(publishing=primary)))
    return component, slots.new_standby_connection()


@hosts
@pytest.mark.parametrize(
    ("states", "needed", "said"),
    [
        ({"c": READY}, "", None),
        ({}, "", "'a' is missing"),
        ({"c": READY}, "b", "'b' is missing"),
        ({"c": READY, "b": "wal_removed"}, "", "'b' is lost"),
    ],
)
@in_virtual_time
async def test_a_missing_slot_counts_if_it_is_needed_or_there_is_no_other(log_host, states, needed, said):
    component, _ = await begun(log_host, states, needed)
    health = component.health()
    assert health.ok == (said is None)
    assert said in health.detail if said else health.detail == ""


@hosts
@in_virtual_time
async def test_a_slot_that_goes_and_returns(log_host, caplog):
    states = {"a": READY, "b": READY, "former": READY}
    component, standby = await begun(log_host, states)
    async with running(component):
        for state in MISSING, READY:
            states["b"] = state
            await asyncio.sleep(1 if log_host else 5)
            assert component.health().ok == (state == READY)
    await component.close()
    assert standby.close.called == bool(log_host)
    assert ["--drop former" in said for said in caplog.messages] == [True]


@in_virtual_time
async def test_a_relay_without_log_host_may_read_on_the_primary():
    component, _ = await begun("standby", {}, needed="a", read_on_primary="a")
    assert component.health().ok
