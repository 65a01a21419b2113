"""What a project sees of its tasks. `test_tasks.py` runs these cases in a project, beside its real worker."""

# ruff: noqa: E402 - models are imported after the setup

import asyncio
import json
import math
import os
import subprocess
import sys
import time
import uuid
from datetime import UTC, datetime, timedelta
from pathlib import Path

import django
import pytest

django.setup()

from django.core.exceptions import SynchronousOnlyOperation
from django.db import connection, connections, transaction
from django.test import override_settings
from django.utils import timezone
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy
from library.tasks import index
from shop import tasks
from shop.api import InvalidTask, exceptions, task, task_backends
from shop.models import Order

from streamfw.integrations.django.tasks.database import client

ENQUEUED = ["task_enqueued", "Backend", "READY", None]
STARTED = ["task_started", "Backend", "RUNNING", None]


def until(result, *statuses):
    deadline = time.monotonic() + 90
    while result.status not in (statuses or ("SUCCESSFUL", "FAILED")):
        assert time.monotonic() < deadline, f"still {result.status}: {Path('worker.log').read_text()}"
        time.sleep(0.02)
        result.refresh()
    return result


def classes(result):
    return [error.exception_class.__name__ for error in result.errors]


def signals_of(result):
    """The worker may be faster than the publisher's own signal."""
    seen = [one[1:] for one in map(json.loads, Path("signals").read_text().splitlines()) if one[0] == result.id]
    return sorted(seen, key=lambda one: one[0] != "task_enqueued")


def published(body):
    with transaction.atomic():
        return client()[0].publish("tasks.default.default", body, using=connection)


def test_a_result_has_the_call_and_its_times():
    before = timezone.now()
    first = tasks.echo.using(priority=7, queue_name="mail").enqueue(1, (2, 3), to=mark_safe("<b>"))
    assert (first.status, first.attempts, first.started_at) == ("READY", 0, None)
    enqueued_at = first.enqueued_at
    result = tasks.echo.get_result(uuid.UUID(until(first).id))
    assert result.return_value == [[1, [2, 3]], {"to": "<b>"}]
    assert (result.args, result.kwargs, result.backend) == ([1, [2, 3]], {"to": "<b>"}, "default")
    assert (result.task.priority, result.task.queue_name, result.errors, result.attempts) == (7, "mail", [], 1)
    assert (result.started_at, result.enqueued_at) == (result.last_attempted_at, enqueued_at)
    assert before - timedelta(seconds=1) < min(result.enqueued_at, result.started_at, result.finished_at)
    assert signals_of(result) == [ENQUEUED, STARTED, ["task_finished", "Backend", "SUCCESSFUL", None]]
    with pytest.raises(exceptions.TaskResultMismatch):
        tasks.fail.get_result(result.id)
    with override_settings(USE_TZ=False):
        assert timezone.is_naive(tasks.echo.get_result(result.id).finished_at)


def test_a_task_commits_with_the_transaction():
    with transaction.atomic():
        lost = tasks.echo.enqueue()
        assert tasks.echo.get_result(lost.id).status == "READY"
        transaction.set_rollback(True)
        with pytest.raises(transaction.TransactionManagementError):
            tasks.echo.enqueue()
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        lost.refresh()
    with transaction.atomic():
        result = tasks.count.enqueue("book")
        Order.objects.create(item="book")
    assert until(result).return_value == 1
    assert signals_of(lost) == [ENQUEUED]


def test_without_autocommit_a_task_waits_for_the_commit():
    transaction.set_autocommit(False)
    try:
        lost = tasks.echo.enqueue()
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        lost.refresh()


def test_a_task_enqueues_another():
    child = until(tasks.parent.enqueue("pen")).return_value
    assert until(tasks.count.get_result(child)).return_value == 1
    assert until(tasks.transaction_mode.enqueue()).return_value == "IMMEDIATE"


@pytest.mark.parametrize("id", ["", "1", 1, None, "a\0b", "\ud800", "x" * 5000, " run 1", str(uuid.uuid4())], ids=type)
def test_a_bad_id_does_not_exist(id):
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        tasks.echo.get_result(id)


def test_odd_values_arrive_unchanged_but_keys_become_text():
    values = [10**30, "a\0b", "\udcff", "é😀", 1.5, None]
    result = until(tasks.echo.enqueue(*values, {1: 2}))
    assert result.return_value == [[*values, {"1": 2}], {}]


def test_text_is_stored_without_escapes():
    values = ["я" * 180_000, "\\\udcff"]
    assert until(tasks.echo.enqueue(*values)).return_value == [values, {}]


@pytest.mark.parametrize("value", [math.nan, math.inf, 10**5000, b"\xff", {1}, gettext_lazy("a")], ids=type)
def test_an_argument_that_json_cannot_hold_is_refused(value):
    with pytest.raises((TypeError, ValueError), match=r"arguments of shop\.tasks\.echo are stored as JSON"):
        tasks.echo.enqueue(value)


@pytest.mark.parametrize(("kind", "error"), [("set", "TypeError"), ("nan", "ValueError"), ("large", "ValueError")])
def test_a_result_that_cannot_be_stored_fails_without_a_retry(kind, error):
    result = until(tasks.give.using(backend="again").enqueue(kind))
    assert (result.status, classes(result), signals_of(result)[-1][2]) == ("FAILED", [error], "FAILED")


def test_every_error_fails_its_task_and_the_worker_goes_on():
    results = {name: tasks.fail.enqueue(name) for name in tasks.ERRORS}
    assert until(results.pop("ack")).return_value is None
    assert (until(asked := results.pop("retry")).status, signals_of(asked)[-1][2]) == ("FAILED", "FAILED")
    for name, result in results.items():
        assert (until(result).status, classes(result)) == ("FAILED", [type(tasks.ERRORS[name]).__name__])
        assert signals_of(result) == [ENQUEUED, STARTED, ["task_finished", "Backend", "FAILED", classes(result)[0]]]
    assert results["value"].errors[0].traceback.endswith("ValueError: no\n")
    assert until(tasks.deferring.enqueue()).status == "SUCCESSFUL"


def test_retries_keep_each_error_and_finish_once():
    good, bad = (tasks.flaky.using(backend="again").enqueue(failures) for failures in (2, 3))
    assert until(good).return_value == [3, good.id, 2, "RUNNING"]
    assert (until(bad).status, bad.attempts, classes(bad)) == ("FAILED", 3, ["ValueError"] * 3)
    assert bad.started_at < bad.last_attempted_at
    assert signals_of(bad) == [ENQUEUED, *[STARTED] * 3, ["task_finished", "Backend", "FAILED", "ValueError"]]


def test_a_timeout_cancels_an_async_task_and_waits_for_another():
    for result in tasks.late.using(backend="brief").enqueue(), tasks.for_ever.using(backend="brief").enqueue("ended"):
        assert (until(result).status, classes(result)) == ("FAILED", ["TimeoutError"])
        assert signals_of(result)[-1][2:] == ["FAILED", "TimeoutError"]
    assert Path("ended").exists()


def test_a_broken_receiver_changes_nothing():
    assert until(tasks.echo.enqueue("break the receiver")).status == "SUCCESSFUL"


def test_run_after():
    now = timezone.now()
    later, soon, past = (
        tasks.echo.using(run_after=at).enqueue()
        for at in (now + timedelta(days=9000), now + timedelta(seconds=0.5), datetime.min.replace(tzinfo=UTC))
    )
    assert until(past).status == "SUCCESSFUL"
    assert until(soon).started_at >= soon.task.run_after
    later = tasks.echo.get_result(later.id)
    assert (later.status, later.task.run_after) == ("READY", now + timedelta(days=9000))
    with pytest.raises(InvalidTask, match="within the next 31 years"):
        tasks.echo.using(run_after=datetime.max.replace(tzinfo=UTC)).enqueue()
    with override_settings(USE_TZ=False, TIME_ZONE="America/Lima"):
        for at in timezone.now() + timedelta(seconds=0.1), datetime.now(UTC):
            assert until(tasks.echo.using(run_after=at).enqueue()).started_at.timestamp() >= at.timestamp()


def test_a_higher_priority_comes_first():
    with transaction.atomic():
        results = [tasks.echo.using(priority=one, queue_name="mail").enqueue() for one in (-100, 0, 100)]
    low, middle, high = (until(one).started_at for one in results)
    assert high < middle < low


def test_queues_and_aliases_stay_apart():
    for queue in task_backends["default"].queues:
        result = until(tasks.echo.using(queue_name=queue).enqueue())
        assert tasks.echo.get_result(result.id).task.queue_name == queue
    shared = tasks.echo.using(backend="again", queue_name="any name")
    assert shared.get_result(until(shared.enqueue()).id).task.queue_name == "any name"
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        shared.get_result(result.id)
    assert tasks.of_another_backend.enqueue().return_value == "here"
    assert until(tasks.of_another_backend.using(backend="default").enqueue()).return_value == "here"


def test_changed_settings_apply_and_leave_results_readable():
    old = tasks.echo.using(queue_name="mail").enqueue()
    backend = "streamfw.integrations.django.tasks.Backend"
    with override_settings(TASKS={"default": {"BACKEND": backend, "QUEUES": ["new"]}}):
        assert tasks.echo.get_result(tasks.echo.using(queue_name="new").enqueue().id).status == "READY"
        assert tasks.echo.get_result(old.id).task.queue_name == "mail"


def test_async_code_enqueues_and_reads():
    async def view():
        with pytest.raises(SynchronousOnlyOperation, match="await aenqueue"):
            tasks.echo.enqueue()
        return await tasks.echo.aget_result((await tasks.echo.aenqueue(1)).id)

    assert until(asyncio.run(view())).return_value == [[1], {}]


def test_a_worker_finds_tasks_by_the_views_and_by_assignment():
    assert until(index.enqueue()).return_value == "indexed"
    assert until(tasks.assigned.enqueue()).return_value == "plain"
    with pytest.raises(InvalidTask, match="define it with `def`"):
        task(NAMELESS)


NAMELESS = lambda: None  # noqa: E731 - a lambda at module level is the input


def test_a_path_from_the_queue_calls_and_imports_only_tasks():
    paths = ["shop.tasks.removed", "shop.gone.task", "shop.tasks.no_task", "shop.tasks.wait_for", "shop.tasks.os.abort"]
    paths += ["os.abort", "shop.script.main", "shop.__main__.main", "library.other.unseen", "shop..x", "shop.\0", "a.b"]
    paths += ["shop.script.cached", "shop.script.of_celery", "shop.script.passed"]
    for path, id in [(path, published({"task": path})) for path in paths]:
        result = until(task_backends["default"].get_result(id))
        assert (result.status, classes(result), result.task.module_path) == ("FAILED", ["UnknownTask"], path)
    assert not Path("imported").exists()
    assert not Path("called").exists()
    assert classes(until(result.task.enqueue())) == ["UnknownTask"]
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        task_backends["default"].get_result(published(["no call"]))


def test_a_task_that_the_worker_has_not_imported_is_found():
    for path in ("shop.late.decorated", "shop.later.deliver"):
        assert until(task_backends["default"].get_result(published({"task": path}))).return_value == "found"


def test_a_fork_enqueues_after_its_parent():
    tasks.echo.enqueue()
    connections.close_all()
    if not (child := os.fork()):
        try:
            Path("of child").write_text(tasks.echo.enqueue("child").id)
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert until(tasks.echo.get_result(Path("of child").read_text())).return_value == [["child"], {}]


def test_a_requeued_task_runs_again():
    result = until(tasks.needs.using(queue_name="dead").enqueue("mended"))
    Path("mended").write_text("now")
    command = [sys.executable, "manage.py", "streamfw", "dlq", "requeue", "tasks.default.%64ead.dead", "--all"]
    subprocess.run(command, check=True)
    assert (until(result, "SUCCESSFUL").return_value, classes(result)) == ("now", ["FileNotFoundError"])


def test_a_cancelled_task_fails():
    events, jobs = client()
    result = until(tasks.for_ever.enqueue("stopped"), "RUNNING")
    with transaction.atomic():
        assert events.call(jobs.cancel, result.id, using=connection)
    assert (until(result).status, classes(result)[-1]) == ("FAILED", "JobFailed")
    until(tasks.echo.enqueue())
    assert Path("stopped").exists()


def test_the_task_of_a_killed_worker_runs_again_despite_one_attempt():
    result = until(tasks.killed.enqueue(), "RUNNING")
    assert (result.attempts, result.finished_at) == (1, None)
    Path("kill").touch()
    assert (until(result).return_value, classes(result), len(set(result.worker_ids))) == (2, ["WorkerLost"], 2)


def test_a_task_still_runs_when_the_worker_is_stopped():
    until(tasks.for_ever.enqueue("drained"), "RUNNING")
