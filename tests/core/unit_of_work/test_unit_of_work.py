"""The steps that wait for the end of a transaction, and code that leaves the transaction."""

import asyncio
from contextvars import ContextVar
from unittest.mock import AsyncMock, Mock

import pytest

from streamfw.errors import BrokerRefused, Rejected
from streamfw.errors.publishes import TransactionFailed
from streamfw.message import Message
from streamfw.unit_of_work import (
    CURRENT_STEPS,
    CURRENT_UNIT,
    Steps,
    after_commit,
    current_unit,
    outside_transaction,
    refusals,
    surrounding_unit,
    too_late,
)

TENANT = ContextVar("tenant")


def begin(loan=None):
    CURRENT_UNIT.set(Mock(loan=loan))
    CURRENT_STEPS.set(Steps())
    return CURRENT_STEPS.get()


@pytest.mark.parametrize("committed", [False, True])
async def test_each_step_runs_once_in_its_context_whatever_the_others_raise(committed):
    def noting(end):
        return lambda: seen.append((end, TENANT.get(), current_unit(), CURRENT_STEPS.get(None)))

    seen = []
    steps = begin()
    for tenant, error in enumerate([KeyError, asyncio.CancelledError]):
        TENANT.set(tenant)
        await after_commit(Mock(side_effect=error), Mock(side_effect=error))
        await after_commit(noting(True), noting(False))
    assert not seen
    steps.committed = committed
    await steps.run()
    await steps.run()
    TENANT.set("late")
    await after_commit(noting(True), noting(False))
    assert seen == [(committed, tenant, None, None) for tenant in (0, 1, "late")]


async def test_a_step_can_end_the_app():
    steps = begin()
    await after_commit(Mock(side_effect=KeyboardInterrupt))
    steps.committed = True
    with pytest.raises(KeyboardInterrupt):
        await steps.run()


async def test_a_step_in_a_failed_savepoint_counts_as_rolled_back():
    join = AsyncMock(side_effect=BrokerRefused("it has ended"))
    steps = begin(Mock(join=join))
    seen = []
    await after_commit(lambda: seen.append("step"), lambda: seen.append("otherwise"))
    steps.committed = True
    await steps.run()
    assert seen == ["otherwise"]
    join.assert_awaited_once_with(for_step=True)


@pytest.mark.parametrize("arguments", [(None,), (print, "done")])
async def test_steps_are_functions(arguments):
    with pytest.raises(TypeError, match="takes functions"):
        await after_commit(*arguments)


async def test_the_transaction_is_left_only_for_the_block():
    steps = begin()
    unit = current_unit()
    step = Mock()
    with outside_transaction(), outside_transaction():
        await after_commit(step)
        assert (current_unit(), surrounding_unit(), step.call_count) == (None, unit, 1)
    assert (current_unit(), CURRENT_STEPS.get()) == (unit, steps)
    CURRENT_UNIT.set(None)
    assert surrounding_unit() is None


async def test_a_publish_into_an_ended_transaction_is_refused_by_name_and_id():
    messages = [Message(name="orders", body=b"", message_id=identity) for identity in "12"]
    unit = Mock(join=AsyncMock(side_effect=[None, BrokerRefused("it has ended")]))
    assert await refusals(unit, messages) == []
    for kind, errors in [(TransactionFailed, await refusals(unit, messages)), (Rejected, too_late(messages))]:
        assert [(type(one), one.name, one.message_id) for one in errors] == [
            (kind, "orders", "1"),
            (kind, "orders", "2"),
        ]
