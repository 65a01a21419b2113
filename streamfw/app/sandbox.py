"""The hook through which tests keep apps away from real data.

``streamfw/testing/_sandbox.py`` implements `Sandbox`, and has the rules that are described here.

Code under test may publish through any `App` object, for example one that a Django view has imported. Such a publish
must not reach a real broker. So an `App` calls `current_sandbox` when it is built, when it starts and when it
publishes, and lets the sandbox redirect it. A *test app* (`TestApp`, `SyncTestApp`) is the copy of an app that a test
runs, with replacements for its brokers.

While a test app runs under Django's tests, the publishes of every app go to the test app's brokers. A message goes to
the broker that replaces the same database or server, or else to the broker with the same name. A test app replaces only
the servers that its own app names. A `SyncTestApp` also replaces another app's server if both apps give their brokers
the same name. The records of jobs stay readable after the test app has ended, except with ``live=True``.

Outside Django's tests, a `TestApp` takes only the publishes of its *namesakes*: the apps with the same name that have
no handlers and do not run, such as the app of a service's web process.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pkgutil import resolve_name
from typing import ClassVar, Protocol, TypeVar
from weakref import WeakSet

from streamfw.broker import Broker
from streamfw.brokerkit.private.django import under_django_tests
from streamfw.engine.publishing.path import PublishPath

A = TypeVar("A")


class Sandbox(Protocol):
    """Decides where an app's messages go while tests run. Each method gets the `App` that calls it."""

    def fake_brokers(self, app: object) -> Mapping[str, Broker]:
        """Return a broker in memory for each broker that `app` must not reach, by name."""

    def path_for(self, app: object, broker: str, name: str, joins_transaction: bool) -> PublishPath | None:
        """Return the path that a publish must take, or None if the app's own path is right.

        `joins_transaction` says that the publish is a part of the caller's transaction.
        """

    def copy_for(self, app: A, publishes_only: bool) -> A | None:
        """Return a running copy of `app` on which blocking calls are made instead, or None to make them on `app`.
        `publishes_only` says that the caller would not start the subscribers of `app`."""

    async def before_run(self, app: object) -> None:
        """End the copies of `app` before `app` starts, because they use the same components."""


class SandboxState:
    """The state of the sandbox, as attributes that a publish can read without the cost of a call.

    - `host_count`: the number of test apps that take the publishes of other apps.
    - `under_django_tests`: the last result of `under_django_tests`.
    - `override_count`: how often a test has changed the settings that all apps read.
    - `apps_with_publishers`: the apps that were given a `Publisher`, whose publishes bypass the methods of `App`.
    """

    host_count: ClassVar[int] = 0
    under_django_tests: ClassVar[bool] = False
    override_count: ClassVar[int] = 0
    apps_with_publishers: ClassVar[WeakSet[object]] = WeakSet()


def current_sandbox() -> Sandbox | None:
    """Return the sandbox if Django's tests run, or a test app takes the publishes of other apps."""
    is_under_tests = under_django_tests()
    SandboxState.under_django_tests = is_under_tests
    if not is_under_tests and not SandboxState.host_count:
        return None
    # Imported by name, and only now, so that production code never loads the testing package.
    get_sandbox: Callable[[], Sandbox] = resolve_name("streamfw.testing._sandbox:sandbox")
    return get_sandbox()
