"""When a worker waits in `Limiter.acquire`, and when it gives up."""

from types import SimpleNamespace
from unittest.mock import create_autospec

import pytest

from streamfw import Limit
from streamfw.broker import Subscription
from streamfw.engine.limits.limiter import Limiter
from streamfw.engine.limits.reservations import Reservations
from streamfw.engine.limits.worker_quota import WorkerQuota
from tests.virtual_time import about, elapsed, moment, now, started

pytestmark = pytest.mark.virtual_time


async def test_a_new_worker_does_not_overtake_one_that_waits():
    limiter = Limiter([Limit(1)])
    starts = []

    async def handle(worker):
        assert await limiter.acquire()
        starts.append(worker)
        limiter.release()

    assert await limiter.acquire()
    earlier = await started(handle("earlier"))
    limiter.release()
    await handle("new")  # It comes before the earlier worker has woken up.
    await earlier
    assert starts == ["earlier", "new"]


@pytest.mark.parametrize(("drain_seconds", "starts", "waited"), [(59, False, 0), (61, True, 60)])
async def test_a_worker_waits_for_a_rate_only_until_the_deadline(drain_seconds, starts, waited):
    limiter = Limiter([Limit(1, per=60, each_process=True)])
    assert await limiter.acquire()
    limiter.deadline = now() + drain_seconds
    assert await limiter.acquire() is starts
    assert elapsed() == about(waited)


@pytest.mark.parametrize("trouble", [None, "it is away"])
async def test_a_worker_waits_for_the_store_until_the_next_interrupt(trouble):
    silent_store = create_autospec(Reservations, instance=True, shared={}, trouble=trouble)
    limiter = Limiter([Limit(1, by="key")], silent_store, in_store=["key"])
    await limiter.connect(Subscription("jobs"))
    limiter.interrupt()

    worker = await started(limiter.acquire(SimpleNamespace(key="k")))
    assert not worker.done()
    limiter.interrupt()
    assert not await worker


async def test_a_worker_that_waits_for_its_limit_leaves_the_templates_worker_to_others():
    quota = WorkerQuota(1)
    running = Limiter(())
    limited = Limiter([Limit(1)])
    later = Limiter(())
    for limiter in (running, limited, later):
        limiter.join_quota(quota)
    assert await running.acquire()
    limited_worker = await started(limited.acquire())
    later_worker = await started(later.acquire())

    limited.allow(0)  # another process has got the group's only permit
    running.quota_user.finish_call(1.0)
    await moment()
    assert (limited_worker.done(), later_worker.done()) == (False, True)
    assert await later_worker

    later.quota_user.finish_call(1.0)
    limited.allow(1)
    assert await limited_worker
