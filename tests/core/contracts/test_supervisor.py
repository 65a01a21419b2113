"""The owner of background tasks."""

import asyncio
import logging
import math

import pytest

from streamfw.brokerkit import Trouble
from streamfw.contracts import supervisor
from streamfw.contracts.supervisor import DONE, Supervisor
from streamfw.errors import BrokerClosed, BrokerUnavailable
from tests.helpers import eventually


def errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


async def raising(error):
    raise error


@pytest.mark.parametrize("error", [KeyError("x"), TimeoutError(), asyncio.CancelledError()], ids=repr)
async def test_an_unexpected_error_is_logged_once_and_shown_until_the_step_works(error, caplog):
    owner = Supervisor()
    seen = []

    async def step():
        seen.append(owner.problem())
        if len(seen) < 3:
            raise error
        return DONE if len(seen) == 4 else None

    await owner.child().repeat("sweeping", step, retry=0.001, limit=60)
    assert [bool(problem) for problem in seen] == [False, True, True, False]
    assert seen[1].startswith("sweeping failed: ")
    assert errors(caplog) == [f"{seen[1]}; trying again"]


async def test_a_step_that_never_returns_recovers_by_lasting(monkeypatch, caplog):
    monkeypatch.setattr(supervisor, "RECOVERY_SECONDS", 0.01)
    owner = Supervisor()
    owner.repeat("listening", lambda: asyncio.Event().wait() if errors(caplog) else raising(KeyError()))
    await eventually(lambda: errors(caplog) and owner.problem() is None)
    await owner.close()


async def test_an_outage_and_a_silent_step_go_to_the_trouble(caplog):
    trouble = Trouble(logging.getLogger("streamfw"), "asking")
    steps = [raising(BrokerUnavailable("away")), asyncio.sleep(600), raising(BrokerClosed("closed"))]
    seen = []

    def step():
        seen.append(trouble.text)
        return steps.pop(0)

    await Supervisor().repeat("asking", step, retry=0.001, limit=0.01, trouble=trouble)
    assert seen == [None, "asking failed: away", "asking failed: no answer within 0.01 s"]
    assert not errors(caplog)


async def test_a_name_is_repeated_once_and_an_event_ends_its_pause():
    owner = Supervisor()
    wake = asyncio.Event()
    steps = asyncio.Queue()
    task = owner.repeat("looking", lambda: steps.put(wake.is_set()), math.inf, wake=wake)
    assert owner.repeat("looking", pytest.fail) is task
    assert task.get_name() == "streamfw looking"
    await steps.get()
    wake.set()
    assert await steps.get() is False
    await owner.close()
    assert steps.empty()


async def test_the_error_of_a_spawned_task_fails_the_owner(caplog):
    owner = Supervisor()
    error = ValueError("x")
    early, late = [], []
    owner.on_failure(early.append)
    owner.child().spawn("writing", raising(error))
    await owner.wait()
    owner.on_failure(late.append)
    assert early == late == [error]
    assert errors(caplog) == [owner.problem()]


async def test_the_error_of_a_call_is_only_for_its_caller(caplog):
    owner = Supervisor()
    with pytest.raises(KeyError):
        await owner.call("asking", raising(KeyError()))
    assert owner.problem() is None
    assert not errors(caplog)


async def test_a_child_ends_alone_or_with_its_parent():
    owner = Supervisor()
    part = owner.child()
    own = owner.spawn("waiting", asyncio.sleep(600))
    part.spawn("waiting", asyncio.sleep(600))
    await part.cancel()
    assert owner.tasks == {own}
    part.spawn("waiting", asyncio.sleep(600))
    assert not await part.wait(0.01)
    await owner.close()
    assert not owner.tasks
    late = part.repeat("looking", pytest.fail)
    await owner.wait()
    assert late.cancelled()


@pytest.mark.parametrize("way", ["no pause", "wakes itself", "fails"])
async def test_a_step_that_never_waits_gives_other_tasks_a_turn(way):
    wake = asyncio.Event()
    seen = []

    async def step():
        seen.append("step")
        if seen.count("step") == 9:
            return DONE
        asyncio.get_running_loop().call_soon(seen.append, "other")
        wake.set()
        if way == "fails":
            raise BrokerUnavailable("away")
        return 60 if way == "wakes itself" else None

    await Supervisor().repeat("stepping", step, wake=wake, retry=0)
    assert seen == ["step", "other"] * 8 + ["step"]
