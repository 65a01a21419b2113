"""A record says what happened: with clocks apart, after a cancellation, and for a result that it cannot hold."""

import asyncio
import threading
import time
from itertools import product
from types import SimpleNamespace
from typing import Any

import pytest

from streamfw import App, subscriber
from streamfw.codec import JsonCodec, MsgpackCodec
from streamfw.jobs import JobFailed, Jobs, JobStore, Progress, clock, recorder
from tests.helpers import eventually

from .kit import STORES, Detailed, reaches, store_url

pytestmark = [pytest.mark.cases("postgres", kind="postgres"), pytest.mark.cases("mysql", kind="mysql")]


@pytest.mark.cases("repetition", kind=["mysql", "postgres"])
@pytest.mark.parametrize("kind", STORES)
@pytest.mark.parametrize("apart", [-7200, 7200])
async def test_all_times_of_a_job_are_those_of_the_store(kind, apart, request, monkeypatch):
    wrong = SimpleNamespace(time=lambda: time.time() + apart, monotonic=time.monotonic)
    for module in (clock, recorder):
        monkeypatch.setattr(module, "time", wrong)

    @subscriber("q")
    async def work(number: int) -> None: ...

    jobs, url = Detailed("q"), store_url(kind, request)
    async with App(work, name="default", broker=url, components=[jobs]).running() as app:
        ids = [await app.publish("q", 1)]
        if kind != "memory":
            async with App(broker=url).running() as without_jobs:
                ids.append(await without_jobs.publish("q", 2))
        for id in ids:
            job = await reaches(jobs, id, "done")
            (run,) = (await jobs.details(id)).history
            times = [job.created, job.started, run.started, job.ended, await JobStore.of(app.connection()).jobs().now()]
            assert max(times) - min(times) < 3600


@pytest.mark.parametrize(("timeout", "why"), [(3600, "with its job"), (None, "with its job"), (0.05, "by its timeout")])
async def test_the_log_names_what_has_cancelled_a_thread(timeout, why, caplog):
    began, may_end = threading.Event(), threading.Event()

    @subscriber("q", timeout=timeout, attempts=1)
    def work(number: int, progress: Progress) -> None:
        began.set()
        may_end.wait()

    jobs = Jobs("q")
    async with App(work, broker="memory://", components=[jobs]).running() as app:
        try:
            id = await app.publish("q", 1)
            await eventually(began.is_set)
            if why == "with its job":
                await jobs.cancel(id)
            await eventually(lambda: "its thread cannot be" in caplog.text)
        finally:
            may_end.set()
    assert f"was cancelled {why}, but" in caplog.text
    assert ("timeout" in caplog.text) == (why == "by its timeout")


@pytest.mark.cases("repetition", kind=["mysql", "postgres"])
@pytest.mark.parametrize(("kind", "transactional"), [("memory", False), *product(STORES[1:], (False, True))])
@pytest.mark.parametrize("flaw", ["large", "no JSON"])
async def test_a_job_whose_result_was_passed_on_is_done(kind, transactional, flaw, request, caplog):
    result, published = "x" * 2_000_000 if flaw == "large" else {(1, 2): 3}, asyncio.Queue()

    @subscriber("publishing", publishes="next", transactional=transactional)
    @subscriber("plain", transactional=transactional)
    async def work(number: int) -> Any:
        return result

    @subscriber("next")
    async def follow(value: Any) -> None:
        published.put_nowait(value)

    jobs, codec = Jobs("publishing", "plain"), JsonCodec() if flaw == "large" else MsgpackCodec()
    async with App(
        work, follow, name="default", broker=store_url(kind, request), components=[jobs], codec=codec
    ).running() as app:
        ids = [await app.publish("publishing", 1)]
        assert await published.get() == result
        if app.broker().capabilities.replies:
            assert await app.request("plain", 1, reply=Any, message_id="asked", timeout=600) == result
            ids.append("asked")
        for id in ids:
            with pytest.raises(JobFailed, match="is done: the record lacks the result"):
                await jobs.result(id, Any, timeout=None)
        with pytest.raises(JobFailed, match="is dead"):
            await jobs.result(await app.publish("plain", 1), Any, timeout=None)
    assert "is done, and its result was passed on, but the record lacks" in caplog.text
