"""Collects the mistakes and warnings of one build, so that the user sees all of them at once."""

from __future__ import annotations

from collections.abc import Iterable

from streamfw.brokerkit.option_errors import no_broker
from streamfw.errors import BuildError, ConfigError, StreamError, located
from streamfw.util.functions import location_of
from streamfw.util.near import near
from streamfw.vocabulary.declaration import Declaration


class Findings:
    """What one build has found, in order. `errors` keep the app from running, and `warnings` do not."""

    def __init__(self, errors: Iterable[StreamError]) -> None:
        self.errors = list(errors)
        self.warnings: list[str] = []

    def wrong(self, where: str, message: str, location: str = "") -> None:
        """Note a mistake in the code. `where` names a part of the app, and `location` is a file and a line."""
        self.errors.append(BuildError(where, message, location))

    def wrong_subscriber(self, d: Declaration, *messages: str) -> None:
        """Note mistakes of one subscriber, each with the file and line of its handler."""
        for message in messages:
            self.wrong(d.where, message, location_of(d.handler))

    def wrong_setting(self, path: str, message: str) -> None:
        """Note a mistake in the configuration. `path` is the key, such as ``subscribers.ship.workers``."""
        self.errors.append(ConfigError(path, message))

    def unknown_broker(self, where: str, name: str, known: Iterable[str]) -> None:
        """Note that no broker has this name, unless an earlier error explains why that broker is missing."""
        if not self.has_failed(name):
            self.wrong(where, f"{no_broker(name)}{near(name, known)}")

    def has_failed(self, broker: str) -> bool:
        """Return whether a mistake in the configuration of this broker has been noted."""
        paths = (f"brokers.{broker}.", f"brokers.{broker}:")
        return any(isinstance(error, ConfigError) and f"{error.path}:".startswith(paths) for error in self.errors)

    def warn(self, *texts: str) -> None:
        """Note likely mistakes that do not keep the app from running."""
        self.warnings.extend(texts)

    def raise_errors(self) -> None:
        """Raise the errors in one `ExceptionGroup`, if there are any."""
        if self.errors:
            lines = "".join(f"\n  {number}. {located(error)}" for number, error in enumerate(self.errors, 1))
            raise ExceptionGroup(f"the app cannot be built:{lines}\n", self.errors)
