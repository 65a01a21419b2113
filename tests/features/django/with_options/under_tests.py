"""Options of single tasks, and periodic tasks, under Django's test runner."""

from datetime import datetime
from zoneinfo import ZoneInfo

from django.conf import settings
from django.test import TestCase, override_settings
from shop import tasks

from streamfw import Backoff
from streamfw.integrations.sync import SyncApp
from streamfw.testing import SyncTestApp


def options(**given):
    return override_settings(TASKS=settings.TASKS | {"default": settings.TASKS["default"] | {"OPTIONS": given}})


NIGHTLY = {"nightly": {"task": "shop.tasks.echo", "cron": "30 9 * * *", "args": [1], "kwargs": {"a": 2}}}


class Options(TestCase):
    @options(tasks={"shop.tasks.fail": {"attempts": 2, "backoff": Backoff(first=100, jitter=False)}})
    def test_attempts_and_backoff(self):
        with SyncTestApp(raise_errors=False) as tb:
            result = tasks.fail.enqueue()
            for seconds, seen in (90, ("READY", 1)), (20, ("FAILED", 2)):
                tb.advance(seconds)
                result.refresh()
                assert (result.status, len(result.errors)) == seen

    @options(tasks={"shop.tasks.block": {"timeout": 0.01}})
    def test_time_limit(self):
        with SyncTestApp(raise_errors=False) as tb:
            late, other = tasks.block.enqueue(), tasks.account.enqueue(1)
            tb.advance(1)
        assert tasks.block.get_result(late.id).errors[0].exception_class is TimeoutError
        assert tasks.account.get_result(other.id).status == "SUCCESSFUL"

    @options(workers=3, tasks={"shop.tasks.echo": {"lock": True}, "shop.tasks.refresh": {"unique": True, "lock": True}})
    def test_locks_and_unique_tasks(self):
        with SyncTestApp() as tb:
            results = [one.enqueue(pk) for pk in (1, 1, 2) for one in (tasks.echo, tasks.refresh)]
            assert len({one.id for one in results}) == 5
            tb.settle()
            assert {one.task.get_result(one.id).status for one in results} == {"SUCCESSFUL"}

    @override_settings(TIME_ZONE="Europe/Moscow")
    @options(schedules=NIGHTLY)
    def test_advance_fires_a_periodic_task_in_the_time_zone(self):
        with SyncTestApp(timeout=90) as tb:
            tb.advance(24 * 3600)
            [sent] = tb.published("tasks.default.default", dict)
            [firing] = tb.received("nightly")
            due = datetime.fromisoformat(firing.message.message_id.partition("@")[2])
            assert due.astimezone(ZoneInfo("Europe/Moscow")).strftime("%H:%M") == "09:30"
            assert tasks.echo.get_result(sent.message.message_id).return_value == [[1], {"a": 2}]

    @options(schedules=NIGHTLY)
    def test_a_firing_that_comes_twice_has_one_task(self):
        with SyncTestApp() as tb:
            for _ in range(2):
                tb.publish("schedule.tasks.nightly", "", message_id="same")
                tb.settle()
            firing = tb.published("schedule.tasks.nightly", str)[0]
            tb.app.build().schedule("nightly").handler(firing.message)  # as after a crash before its record was stored
            assert len(tb.published("tasks.default.default", dict)) == 1
            SyncApp(tb.app).fire("nightly")
            tb.settle()
            assert len(tb.published("tasks.default.default", dict)) == 2
