"""Options of single tasks. `test_task_options.py` runs these cases in a project, beside two real workers."""

# ruff: noqa: E402 - models are imported after the setup

import bisect
import time
from datetime import timedelta
from pathlib import Path

import django
import pytest

django.setup()

from django.db import connections, transaction
from django.utils import timezone
from shop import tasks
from shop.api import exceptions

from streamfw.errors import TooLarge


def eventually(condition):
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline, Path("worker.log").read_text()
        time.sleep(0.02)


def ended(result):
    eventually(lambda: result.refresh() or result.is_finished)
    return result


def classes(result):
    return [error.exception_class.__name__ for error in ended(result).errors]


def lines(name):
    return Path(name).read_text().split() if Path(name).exists() else []


def test_attempts_replace_those_of_the_alias_in_both_directions():
    results = [one.enqueue() for one in (tasks.fail_thrice, tasks.fail, tasks.fail_once)]
    assert [len(classes(one)) for one in results] == [3, 1, 1]


def test_a_time_limit_replaces_that_of_the_alias_in_both_directions():
    hanging, long = tasks.hang.enqueue(), tasks.outlast.enqueue()
    assert classes(hanging) == ["TimeoutError"]
    assert "longer than 0.2 s" in hanging.errors[0].traceback
    assert ended(long).return_value == "in time"


def test_the_runtime_knows_that_a_blocked_task_is_overdue():
    result = tasks.block.enqueue("unblocked")
    eventually(lambda: f"{result.id} was cancelled by its timeout" in Path("worker.log").read_text())
    Path("unblocked").touch()
    assert classes(result) == ["TimeoutError"]


def test_a_lock_holds_over_processes_queues_and_tasks_and_delays_no_other_key():
    first = tasks.account.enqueue(1, until="released")
    eventually(Path("account-1").exists)
    waiting = [one for _ in range(6) for one in (tasks.account.enqueue(pk=1), tasks.statement.enqueue({"pk": 1}))]
    for other in tasks.account.enqueue(2), tasks.statement.enqueue({"pk": 3}), tasks.echo.enqueue():
        assert classes(other) == []
    Path("released").touch()
    assert [classes(one) for one in (first, *waiting)] == [[]] * 13


def test_a_unique_task_returns_the_one_that_waits():
    later = tasks.refresh.using(run_after=timezone.now() + timedelta(days=1))
    first = later.enqueue(1)
    assert {later.enqueue(pk=1).id, tasks.refresh.enqueue(1, fully=False).id} == {first.id}
    assert len({first.id, later.enqueue(2).id, later.enqueue(1, True).id, later.enqueue("\0\ud800" * 9999).id}) == 4
    with transaction.atomic(using="queue"):
        gone = later.enqueue(3)
        assert later.enqueue(3).id == gone.id
        transaction.set_rollback(True, using="queue")
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        gone.refresh()
    now = ended(tasks.refresh.enqueue(3))
    assert ended(tasks.refresh.enqueue(3)).id != now.id


def test_a_unique_task_has_a_result_after_a_commit_that_came_too_late():
    if connections["queue"].vendor != "postgresql":  # the others keep the waiting task locked until the commit
        return
    later = tasks.refresh.using(run_after=timezone.now() + timedelta(days=1))
    with connections["queue"].cursor() as cursor:  # the late commit leaves a message without a record
        cursor.execute("delete from streamfw.job where id = %s", [later.enqueue(4).id])
        assert cursor.rowcount == 1
    result = later.enqueue(4)
    assert tasks.refresh.get_result(result.id).status == "READY"
    assert later.enqueue(4).id == result.id


def test_a_unique_task_still_waits_while_another_has_its_lock():
    first = tasks.rebuild.enqueue("rebuilt")
    eventually(lambda: lines("rebuilds"))
    results = {}

    def is_kept_after_a_worker_has_seen_it():
        result = tasks.rebuild.enqueue()
        first_seen, _ = results.setdefault(result.id, (time.monotonic(), result))
        return time.monotonic() > first_seen + 0.5

    eventually(is_kept_after_a_worker_has_seen_it)
    assert len(lines("rebuilds")) == 1
    Path("rebuilt").touch()
    for result in first, *(result for _, result in results.values()):
        assert (classes(result), result.attempts) == ([], 1)


def test_a_periodic_task_has_a_result():
    eventually(lambda: len(lines("reports")) >= 2)
    assert ended(tasks.report.get_result(lines("reports")[0])).return_value == ["sales", 2]
    assert len(set(ids := lines("reports"))) == len(ids)
    assert not lines("forgotten")


def test_arguments_beyond_a_limit_are_refused_and_the_deepest_ones_run():
    cycle = []
    cycle.append(cycle)
    with pytest.raises(ValueError, match=r"shop\.tasks\.echo contains itself, or is nested too deeply"):
        tasks.echo.enqueue(to=cycle)
    with transaction.atomic(using="queue"):
        for one in tasks.echo, tasks.refresh:
            with pytest.raises(TooLarge):
                one.enqueue("x" * 2**24)
        assert not connections["queue"].needs_rollback
    nested, results = [[]], []
    for _ in range(1100):
        nested.append([nested[-1]])

    def is_refused(value):
        try:
            results.append(tasks.fail.enqueue(value))
        except ValueError as error:
            return "nested too deeply" in str(error)
        return False

    assert 400 < bisect.bisect(nested, False, key=is_refused) < 1100
    assert classes(results[-1]) == ["TypeError"]  # it was called
