"""Mistakes in the options of single tasks, in schedules, and in the choice of a database."""

# ruff: noqa: E402 - models are imported after the setup

import inspect
from datetime import timedelta

import django
import pytest

django.setup()

from django.core import checks
from django.test import override_settings
from shop.api import InvalidTask, task

from streamfw import App, cron
from streamfw.dashboard.service import service_of
from streamfw.errors import ConfigError
from streamfw.integrations.django import tasks
from streamfw.integrations.django.tasks.worker_start import WorkerStart
from streamfw.testing import SyncTestApp

OURS = {"BACKEND": "streamfw.integrations.django.tasks.Backend", "QUEUES": []}
REFRESH = {"task": "shop.tasks.refresh", "args": [1]}


def options(**given):
    return override_settings(TASKS={"default": OURS | {"OPTIONS": given}, "again": OURS, "brief": OURS})


def checked(kind):
    return [message.msg for message in checks.run_checks() if message.id == f"streamfw.{kind}"]


def of_task(path="shop.tasks.refresh", **given):
    return {"tasks": {path: given}}


def scheduled(**given):
    return {"schedules": {"nightly": REFRESH | given}}


@pytest.mark.parametrize(
    ("given", "told"),
    [
        (of_task("shop.tasks.refrsh"), "did you mean 'shop.tasks.refresh'?"),
        (of_task("shop.taks.refresh"), "there is no task 'shop.taks.refresh'"),
        (of_task("refresh"), "write its module and its name"),
        (of_task("shop.tasks.note"), "is no task: put @task above it"),
        (of_task(atempts=2), "['atempts']: there is no such option; did you mean 'attempts'?"),
        (of_task(queueing_lock="a"), "there is no such option; known are "),
        (of_task(workers=2), "it belongs to a queue"),
        (of_task(cron="0 3 * * *"), "under 'schedules'"),
        (of_task(attempts=0), "0: a whole number of at least 1 is needed"),
        (of_task(timeout="1"), "a number of seconds above zero is needed"),
        (of_task(lock=1), "1 is no key"),
        (of_task(lock="{"), "is no format"),
        (of_task(unique="{0}"), "must name an argument"),
        (of_task(unique="{pkk}"), "has no argument 'pkk'; did you mean 'pk'?"),
        ({"tasks": ["shop.tasks.refresh"]}, "a dict is needed"),
        ({"tasks": {"shop.tasks.refresh": 3}}, "a dict is needed"),
        ({"lock": True}, "it belongs to one task"),
        ({"SCHEDULES": {}}, "did you mean 'schedules'?"),
        ({"schedules": [REFRESH]}, "a dict is needed"),
        ({"schedules": {"a b": REFRESH}}, "letters, digits"),
        ({"schedules": {"a": "0 3 * * *"}}, "a dict is needed"),
        (scheduled(), "either 'cron' or 'every'"),
        (scheduled(cron="0 3 * * *", every=1), "either 'cron' or 'every'"),
        (scheduled(interval=1), "there is no such option; known are "),
        (scheduled(cron="0 25 * * *"), "is no cron expression"),
        (scheduled(cron="0 3 * * *", tz="Mars"), "is no time zone"),
        (scheduled(every="5m"), "seconds or a timedelta"),
        (scheduled(every=timedelta(0)), "from 1 second on"),
        (scheduled(every=1, missed="never"), "once, skip, all"),
        (scheduled(every=1, args="12"), "a list is needed"),
        (scheduled(every=1, args=[object()]), "stored as JSON"),
        (scheduled(every=1, args=[]), "missing a required argument: 'pk'"),
        (scheduled(every=1, task="shop.tasks.refrsh"), "did you mean 'shop.tasks.refresh'?"),
    ],
)
def test_a_mistake_is_told_by_the_checks_and_the_worker(given, told):
    with options(**given):
        (message,) = checked("E101")
        assert message.startswith("settings.TASKS['default']['OPTIONS'][")
        assert told in message
        with pytest.raises(Exception, match=r".") as raised:
            tasks.app().build()
        assert message in str(getattr(raised.value, "exceptions", [raised.value])[0])


def test_a_process_with_one_queue_fires_the_schedules_of_its_alias():
    with options(**scheduled(every=60)):
        for only, names in ("tasks_default", ["tasks_default", "nightly"]), ("tasks_again_default", None):
            app = tasks.app()
            app.settings.only = [only]
            assert [one.declaration.handler_name for one in app.build().subscribers] == (names or [only])


def test_the_dashboard_knows_a_periodic_task():
    with options(**scheduled(cron="30 9 * * *")), override_settings(TIME_ZONE="Europe/Moscow"):
        assert [one.name for one in service_of(tasks.app()).schedules.values()] == ["cron 30 9 * * * (Europe/Moscow)"]


def test_locks_leave_the_claims_of_a_queue_as_they_are():
    with options():
        assert {one.subscription.permits for one in tasks.app().build().subscribers} == {None}


def failing(pk):
    raise KeyError(pk)


def test_the_decorator_takes_options_where_django_passes_them_on():
    with options():
        if "kwargs" not in inspect.signature(task).parameters:  # Django 6.0
            with pytest.raises(TypeError, match="attempts"):
                task(attempts=2)
            return
        with pytest.raises(TypeError, match=r"@task\(atempts=..\) of failing: .* did you mean 'attempts'"):
            task(atempts=2)(failing)
        with pytest.raises(ValueError, match="0: a whole number of at least 1 is needed"):
            task(attempts=0)(failing)
        with pytest.raises(InvalidTask, match="has no argument 'id'"):
            task(lock="{id}")(failing)
    for given, attempts in ({}, 2), (of_task("settings_cases.failing", attempts=3), 3):
        with options(**given):
            made = task(attempts=2, unique=True)(failing).using(priority=1)
            with SyncTestApp(raise_errors=False) as tb:
                (id,) = {made.enqueue(1).id, made.enqueue(pk=1).id}
                tb.advance(60)
                assert len(made.get_result(id).errors) == attempts


@cron("30 9 * * *")
def without_zone(): ...


@cron("30 9 * * *", tz="UTC")
def with_zone(): ...


@pytest.mark.parametrize(("zone", "count"), [("Europe/Moscow", 1), ("Europe/London", 1), ("UTC", 0), ("Etc/GMT", 0)])
def test_a_cron_without_a_zone_keeps_utc_and_is_told(zone, count):
    with options(), override_settings(TIME_ZONE=zone):
        built = App(without_zone, with_zone, broker="memory://").build()
        assert {one.schedule.name for one in built.schedules} == {"cron 30 9 * * * (UTC)"}
        for warnings in built.warnings, checked("W105"):
            assert [text.startswith("without_zone") and f"tz={zone!r}" in text for text in warnings] == [True] * count


class Router:
    def allow_migrate(self, db, app_label, **_):
        return db == "queue" if app_label == "streamfw" else None


@pytest.mark.parametrize(
    "sign", [{"DATABASE_ROUTERS": [Router()]}, {"STREAMFW": {"brokers": {"default": {"url": "django://queue"}}}}]
)
def test_two_candidate_databases_are_refused_until_one_is_chosen(sign):
    with options():
        assert checked("E104") == []
    with options(), override_settings(**sign):
        assert ["names 'queue'" in message for message in checked("E104")] == [True]
        [start] = [one for one in tasks.app().build().components if isinstance(one, WorkerStart)]
        for refused in task(inspect.getdoc).enqueue, start.load_project:
            with pytest.raises(ConfigError, match="'database': 'default'} keeps them"):
                refused()
    with options(database="default"), override_settings(**sign):
        built = tasks.app().build()
        assert built.brokers[built.subscribers[0].broker].describe().endswith("db.sqlite3")
        assert checked("E104") == []


def test_a_database_is_known_and_the_same_for_all_aliases():
    with override_settings(TASKS={"default": OURS | {"OPTIONS": {"database": "qeue"}}}):
        assert ["did you mean 'queue'?" in message for message in checked("E101")] == [True]
    with options(database="queue"):
        assert ["give all aliases the same database" in message for message in checked("E101")] == [True, True]
