"""The seam through which tests keep apps away from real data. `streamfw.testing` fills it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pkgutil import resolve_name
from typing import TYPE_CHECKING, ClassVar, Protocol

from streamfw.brokerkit.private.django import under_django_tests

if TYPE_CHECKING:
    from streamfw.broker import Broker
    from streamfw.engine.publishing.path import PublishPath

    from .application import App

__all__ = ["Sandbox", "Seam", "current_sandbox"]


class Sandbox(Protocol):
    """Decides where an app's messages go while tests run."""

    def stand_ins(self, app: App) -> Mapping[str, Broker]:
        """Return memory, by name, for the brokers that `app` must not reach."""

    def path_for(self, app: App, broker: str, name: str, joins: bool) -> PublishPath | None:
        """Return the way of a publish, or None for the app's own. `joins`: it is in the caller's transaction."""

    def copy_for(self, app: App, publishes_only: bool) -> App | None:
        """Return the running app that takes blocking calls in the place of `app`, or None. `publishes_only`: the caller
        would not start the subscribers of `app`."""

    async def before_run(self, app: App) -> None:
        """End the copies of `app`, which use its components."""


class Seam:
    """What a publish can look at without a call.

    - `hosts`: the number of test apps that take the publishes of other apps.
    - `noticed`: the last answer of `under_django_tests`.
    - `overrides`: how often a test has changed the settings that all apps read.
    """

    hosts: ClassVar[int] = 0
    noticed: ClassVar[bool] = False
    overrides: ClassVar[int] = 0


def current_sandbox() -> Sandbox | None:
    """Return the sandbox if Django's tests run, or a test app takes the publishes of other apps."""
    Seam.noticed = noticed = under_django_tests()
    if not noticed and not Seam.hosts:
        return None
    find: Callable[[], Sandbox] = resolve_name("streamfw.testing._sandbox:sandbox")
    return find()
