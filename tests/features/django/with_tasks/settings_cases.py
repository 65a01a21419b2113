"""The settings of tasks, and the arguments of their app, in a project that has not migrated."""

# ruff: noqa: E402 - models are imported after the setup

import subprocess
import sys
from datetime import timedelta

import django
import pytest

django.setup()

from django.core import checks
from django.test import override_settings
from shop.tasks import echo

from streamfw import subscriber
from streamfw.errors import BuildError, ConfigError
from streamfw.integrations.django import tasks
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.testing import SyncTestApp

OURS = {"BACKEND": "streamfw.integrations.django.tasks.Backend"}


class Subclass(tasks.Backend):
    pass


@subscriber("orders")
def ship(order: int) -> int:
    return order + 1


def checked(kind):
    return [message.msg for message in checks.run_checks() if message.id == f"streamfw.{kind}"]


@pytest.mark.parametrize(
    ("entry", "told"),
    [
        ({"OPTIONS": {"worker": 2}}, "['OPTIONS']['worker']: there is no such option; did you mean 'workers'?"),
        ({"OPTIONS": {"MAX_RETRIES": 2}}, "there is no such option"),
        ({"OPTIONS": {"MAX_ATTEMPTS": 2}}, "did you mean 'attempts'"),
        ({"OPTIONS": {"workers": "4"}}, "['OPTIONS']['workers']: '4': a whole number of at least 1 is needed"),
        ({"OPTIONS": {"attempts": 0}}, "0: a whole number of at least 1 is needed"),
        ({"OPTIONS": {"backoff": 5}}, "is not a Backoff(first="),
        ({"OPTIONS": {"timeout": timedelta(1)}}, "a number of seconds above zero is needed"),
        ({"OPTIONS": {"keep": 60}}, "a timedelta above 0"),
        ({"OPTIONS": None}, "a dict is needed"),
        ({"WORKERS": 2}, "write 'OPTIONS': {'workers': ..}"),
        ({"QUEUE": ["mail"]}, "the keys are BACKEND, QUEUES, OPTIONS"),
        ({"QUEUES": "default"}, "a list of names is needed"),
        ({"QUEUES": None}, "a list of names is needed"),
        ({"QUEUES": ["default", 1]}, "1 is no name"),
        ({"QUEUES": ["default", "é" * 100]}, "shorten the queue's name"),
    ],
)
def test_a_mistake_is_told_by_the_checks_the_worker_and_enqueue(entry, told):
    with override_settings(TASKS={"default": OURS | entry}):
        (message,) = checked("E101")
        assert message.startswith("settings.TASKS['default'][")
        assert told in message
        for call in tasks.app, echo.enqueue:
            with pytest.raises(ConfigError) as raised:
                call()
            assert str(raised.value) == message


def test_advice_is_given_once():
    assert (len(checked("W101")), checked("W102"), checked("E101")) == (1, [], [])
    with override_settings(TASKS={"default": OURS, "other": OURS | {"OPTIONS": {"keep": timedelta(7)}}}):
        assert ["7 days" in message for message in checked("W102")] == [True]
    with override_settings(INSTALLED_APPS=["shop"]):
        assert len(checked("E102")) == 1


def test_sqlite_needs_no_migration():
    assert echo.get_result(echo.enqueue().id).status == "READY"


def test_the_backend_is_built_before_the_models_are_loaded():
    subprocess.run([sys.executable, "-c", "import library.tasks"], check=True)


def test_a_subclass_is_served_and_no_alias_is_a_mistake():
    with override_settings(TASKS={"a.b": {"BACKEND": "settings_cases.Subclass", "MORE": 1}}):
        assert [one.subscription.name for one in tasks.app().build().subscribers] == ["tasks.a%2Eb.default"]
    with override_settings(TASKS={}), pytest.raises(ConfigError, match="no alias has streamfw's backend"):
        tasks.app()


def test_tasks_stay_in_the_default_database():
    for options in {"broker": "memory://"}, {"brokers": {"default": "memory://"}}:
        built = tasks.app(ship, name="default", **options).build()
        assert {one.subscription.name: one.broker for one in built.subscribers}["orders"] == "default"
        assert {one.broker for one in built.subscribers if one.subscription.group == "tasks"} == {"tasks"}
        assert built.brokers["tasks"].describe().endswith("db.sqlite3")
    with pytest.raises(ConfigError, match="--broker cannot replace it"):
        tasks.app(ship).use("memory://", origin="--broker")
    with pytest.raises(ConfigError, match="rename the broker"):
        tasks.app(brokers={"default": "memory://", "tasks": "memory://"})


def test_handlers_and_their_jobs_run_beside_tasks():
    jobs = Jobs("orders")
    with SyncTestApp(tasks.app(ship, components=[jobs], name="shop")) as tb:
        events, result = SyncApp(tb.app), echo.enqueue()
        assert events.call(jobs.result, events.publish("orders", 1), int) == 2
        tb.settle()
        assert echo.get_result(result.id).status == "SUCCESSFUL"
    with pytest.raises(BuildError, match="give it store='tasks'"):
        tasks.app(ship, broker="memory://", components=[jobs])
