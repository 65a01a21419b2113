"""Which message starts or is fetched next, after an unusual outcome or with a full prefetch."""

import asyncio

import msgspec
import pytest

from streamfw import Retry
from streamfw.engine.runtime.lease_check import catch_refusals, with_lease_check
from streamfw.outcome import RELEASE, NotYet
from tests.core.rig import BARE, away
from tests.virtual_time import until

from .scenes import message, names_of, playing

pytestmark = pytest.mark.virtual_time
without_attempt = pytest.mark.parametrize("outcome", [NotYet(9), RELEASE], ids=["not yet", "release"])


def lost_with(outcome):
    async def step(given):
        await asyncio.sleep(1)
        given.lost = True
        return outcome

    return step


@without_attempt
async def test_a_lost_message_does_not_hold_up_its_key(outcome):
    async with playing("a1 a2", {"a1": lost_with(outcome)}) as scene:
        assert await scene.to_the_end() == "a1@0 a2@1"
        assert scene.pump.counters.lost == 1


@pytest.mark.parametrize(("stores_waiting", "begun"), [(True, "a1@0 a2@1"), (False, "a1@0 a2@4")])
async def test_a_lost_retry_does_not_wait_here_if_its_source_delivers_it_again(stores_waiting, begun):
    async with playing("a1 a2", {"a1": lost_with(Retry(3))}) as scene:
        if stores_waiting:
            scene.pump.control.on_crowded = pytest.fail
        assert await scene.to_the_end() == begun


@pytest.mark.parametrize(
    ("outcome", "begun"),
    [(None, "a1@0 a2@1"), (NotYet(0), "a1@0"), (RELEASE, "a1@0")],
    ids=["ack", "not yet", "release"],
)
async def test_the_drain_of_a_log_does_not_overtake_a_message_without_an_outcome(outcome, begun):
    async with playing("a1 a2", {"a1": outcome}) as scene:
        scene.pump.plan.capabilities = msgspec.structs.replace(BARE, settlement="positional")
        scene.holds_back = lambda delivery: True
        await until(0.5)
    assert scene.begun == begun


async def test_a_handler_in_a_shared_commit_runs_although_a_later_message_is_lost():
    @with_lease_check
    async def handler():
        await asyncio.sleep(1)

    async def lose_the_next(given):
        scene["2"].lost = True
        await handler()

    async with playing("1 2 3", {"1": catch_refusals(lose_the_next)}, shared=(3, 0.5)) as scene:
        assert await scene.to_the_end() == "1@0 3@1"


@pytest.mark.parametrize(("limit", "is_fetched"), [({}, True), ({"held": 4}, False), ({"max_bytes": 4}, False)])
async def test_retries_that_fill_the_prefetch_admit_a_new_message_within_the_limits(limit, is_fetched):
    async with playing("1 2 3 4 5", dict.fromkeys("1234", (Retry(0),) * 5), prefetch=4, **limit) as scene:
        await until(19.5)
        assert ("5@" in scene.begun) is is_fetched


async def test_a_body_in_a_buffer_counts_against_the_limit_on_bytes():
    async with playing("1", {"1": 9}, {"1": {"body": memoryview(bytes(1000))}}, max_bytes=1000) as scene:
        await until(1)
        scene.add(message("2"))
        await until(2)
        assert names_of(scene.out.values()) == "1"
        assert await scene.to_the_end() == "1@0 2@9"


async def test_a_failure_that_is_reported_again_during_the_reopening_does_not_exceed_the_prefetch():
    async with playing("1 2", {"1": 20}, prefetch=1) as scene:
        await until(1)
        scene.on_reopen = scene.pump.control.fetch_failure
        scene.fail_fetch(away())
        scene.pump.control.fetch_failure()
        await until(15)
        assert (scene.pump.counters.reopened, names_of(scene.out.values())) == (1, "1")
