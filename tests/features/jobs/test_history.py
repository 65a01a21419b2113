"""The input and the attempts of jobs with details."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from streamfw import App, DeadLetter, Retry, subscriber
from streamfw.contracts.administration import Administration
from streamfw.errors.job_tracebacks import MAX_TRACEBACK_BYTES
from streamfw.jobs import Jobs, history
from streamfw.jobs.history import Run, Wrapped, current_details
from tests.core.kept_broker import runner
from tests.helpers import eventually

from .kit import SOON, STORES, Detailed, for_ever, reaches, store_url

pytestmark = [pytest.mark.cases("postgres", url="postgres"), pytest.mark.cases("mysql", url="mysql")]

LOST = "streamfw.jobs.history.WorkerLost"


@pytest.fixture(params=STORES)
def url(request):
    return store_url(request.param, request)


def classes(details):
    return [run.error_class for run in details.history]


@pytest.mark.cases("repetition", url="postgres")
async def test_the_history_has_each_attempt_and_goes_on_after_a_requeue(url):
    seen = []

    class Local(KeyError):
        pass

    @subscriber("work", attempts=4, backoff=SOON, timeout=0.3)
    async def work(text: str) -> int:
        details = current_details()
        seen.append((details.input, details.job.state, classes(details)))
        match len(seen):
            case 1:
                raise Local(f"postgres://ann:{text}@db/shop \0 \udc80")
            case 2:
                await for_ever()
            case 3:
                raise Retry(0)
            case 4:
                raise Wrapped from SystemExit(3)
        return 42

    jobs = Detailed("work")
    app = App(work, broker=url, name="shop", components=[jobs])
    async with app.running():
        identity = await app.publish("work", "hunter2")
        await reaches(jobs, identity, "dead")
        dead = await jobs.details(identity)
        letters = await Administration.of(app.connection()).dead_letters("work.dead")
        await eventually(letters.requeue)
        await reaches(jobs, identity, "done")
        done = await jobs.details(identity)
        assert await jobs.details("unknown") is None
    errors = ["builtins.KeyError", "builtins.TimeoutError", "streamfw.outcome.Retry", "builtins.SystemExit"]
    assert seen == [(b'"hunter2"', "running", [*errors[:count], None]) for count in range(5)]
    assert [one.error_class for one in dead.errors] == errors
    assert (done.input, done.result, done.history[:4], classes(done)[4:]) == (b'"hunter2"', b"42", dead.history, [None])
    assert all(run.worker.endswith(f":{os.getpid()}") and run.started <= time.time() for run in done.history)
    assert done.history[0].traceback.startswith("Traceback (most recent call last):")
    assert "hunter2" not in done.history[0].traceback
    assert current_details() is None


async def test_a_drain_leaves_an_attempt_without_an_error(tmp_path):
    @subscriber("work", attempts=1)
    async def work(number: int) -> int:
        if len(current_details().history) == 1:
            await for_ever()
        return len(current_details().history)

    jobs = Detailed("work")
    app = App(work, broker=f"sqlite:///{tmp_path}/q.db", name="shop", components=[jobs], drain_timeout=0.01)
    async with app.running():
        identity = await app.publish("work", 1)
        await reaches(jobs, identity, "running")
        assert classes(await jobs.details(identity)) == [None]
    async with app.running():
        assert await jobs.result(identity, int) == 2
        assert classes(await jobs.details(identity)) == [None, None]


@pytest.mark.postgres
async def test_a_job_that_fails_without_its_handler_has_an_error(url):
    @subscriber("work", max_age=0.01, expired=DeadLetter)
    async def work(number: int) -> None: ...

    jobs = Detailed("work")
    app = App(work, broker=url, name="shop", components=[jobs])
    async with app.running():
        await app.pause(work)
        late, cancelled = await app.publish("work", 1), await app.publish("work", 2, delay=9e8)
        (record,) = await jobs._keeper().ledger.records.read([cancelled])
        assert record.keep > 9e8, "the record outlasts the delay"
        await jobs.cancel(cancelled)
        await asyncio.sleep(0.02)  # so that the message is too old
        await app.resume(work)
        await reaches(jobs, late, "expired")
        for identity, body, state in ((late, b"1", "expired"), (cancelled, b"2", "cancelled")):
            details = await jobs.details(identity)
            ((error_class, traceback),) = details.errors
            assert (details.input, details.history, error_class) == (body, [], "streamfw.jobs.job.JobFailed")
            assert f"is {state}" in traceback


async def test_the_worker_stores_the_input_if_its_publisher_has_not(tmp_path):
    @subscriber("work")
    async def work(number: int) -> None:
        raise DeadLetter("no")

    url, jobs = f"sqlite:///{tmp_path}/q.db", Detailed("work")
    identities = []
    for components in ([], [Jobs("work")]):
        async with (publisher := App(broker=url, components=components)).running():
            identities.append(await publisher.publish("work", 7))
    async with App(work, broker=url, name="shop", components=[jobs]).running():
        for identity in identities:
            await reaches(jobs, identity, "dead")
            details = await jobs.details(identity)
            assert (details.input, [one.error_class for one in details.errors]) == (
                b"7",
                ["streamfw.outcome.DeadLetter"],
            )


@pytest.mark.slow
def test_a_traceback_and_the_column_are_bounded():
    run = history.with_error(Run("here", 1.0), ValueError("ü\0" * 100_000 + " password=hunter2 end"))
    assert MAX_TRACEBACK_BYTES - 10 < len(run.traceback.encode()) <= MAX_TRACEBACK_BYTES
    assert run.traceback.startswith("ValueError: ü")
    assert run.traceback.endswith("password=*** end\n")
    for count, kept in ((20, 20), (5000, None)):
        column = history.encode_history([run] * count)
        runs = history._HISTORY_DECODER.decode(column)
        assert len(column) <= history.MAX_HISTORY_BYTES
        assert (len(runs), runs[-1]) == (kept or len(runs), run)


@pytest.mark.long
async def test_killed_attempts_count_and_a_requeue_lets_the_job_wait(tmp_path):
    def command(*arguments):
        code, out, error = runner()(*arguments, "--broker", url)
        assert code == 0, error
        return out

    url, jobs, attempts = f"sqlite:///{tmp_path}/q.db?lease=1", Detailed("work"), []
    async with App(broker=url, components=[jobs]).running() as app:
        identity = await app.publish("work", 7)
        while (await jobs.get(identity)).state != "dead":
            program = [sys.executable, Path(__file__).with_name("killed.py"), url, identity]
            ended = await asyncio.to_thread(subprocess.run, program, capture_output=True, text=True)
            assert ended.returncode in (0, -signal.SIGKILL), ended.stderr
            attempts += map(int, ended.stdout.split())
        dead = await jobs.details(identity)
        assert attempts == list(range(1, len(dead.history) + 1))
        assert [bool(run.worker) for run in dead.history] == [True] + [False] * (len(attempts) - 1)
        assert [one.error_class for one in dead.errors] == [*[LOST] * len(attempts), "streamfw.jobs.job.JobFailed"]

        await asyncio.to_thread(command, "dlq", "requeue", "work.dead", "--id", identity)
        waiting = await jobs.details(identity)
        assert (waiting.job.state, waiting.history) == ("waiting", dead.history)

    shown = await asyncio.to_thread(command, "jobs", "show", identity)
    assert "input\n7\n" in shown
    assert f"attempt 1 on {dead.history[0].worker}" in shown
    assert "attempt 2 on an unknown worker" in shown
    fields = json.loads(await asyncio.to_thread(command, "jobs", "show", identity, "--json"))
    assert (fields["input"], fields["history"][0]["error_class"]) == (7, LOST)

    @subscriber("work", attempts=1)
    async def work(number: int) -> int:
        return len(current_details().history)

    async with App(work, broker=url, name="shop", components=[jobs]).running():
        assert await jobs.result(identity, int) == len(attempts) + 1
