"""Checks the arguments of `App`, and lets them override the configuration."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from streamfw.broker import Broker
from streamfw.component import Component
from streamfw.config.reading import PREFIX, read
from streamfw.config.settings import Settings
from streamfw.engine.assembly.placement import offload_mistakes
from streamfw.engine.assembly.resources.brokers import origins_of
from streamfw.engine.publishing.publisher import Publisher
from streamfw.errors import ConfigError
from streamfw.util.conversions import name_text, url_text

T = TypeVar("T")
_of_apps: Final[WeakValueDictionary[int, Arguments]] = WeakValueDictionary()


class Arguments:
    """The arguments of an app that need a check. `overrides` has those that replace a setting, by the setting's name.

    A wrong argument raises nothing here. It is listed in `mistakes`, as its name and a text, and the build reports it
    together with all other mistakes.
    """

    def __init__(
        self,
        overrides: Mapping[str, Any],
        broker: str | Broker | None,
        brokers: Mapping[str, str | Broker] | None,
        publishers: Iterable[Publisher[Any]],
        components: Iterable[Component],
    ) -> None:
        self._overrides = overrides
        self.mistakes: list[tuple[str, str]] = list(offload_mistakes(overrides))
        given: object = brokers or {}
        if not isinstance(given, Mapping):
            self.mistakes.append(("brokers", f'names and their URLs, {{"default": ..}}, not {type(given).__name__}'))
            given = {}
        if overrides.get("name") == "":
            self.mistakes.append(("name", "the name of an app is not empty"))
        self.brokers: dict[str, str | Broker] = {name_text(name): url_text(url) for name, url in given.items()}
        if broker is not None:
            if "default" in self.brokers:
                self.mistakes.append(("broker", "is the broker 'default', which brokers= names too"))
            self.brokers["default"] = url_text(broker)
        self.publishers = self._listed("publishers", publishers)
        self.components = self._listed("components", components)
        _of_apps[id(self)] = self

    def _listed(self, option: str, values: Iterable[T]) -> list[T]:
        given: object = values
        if isinstance(given, Iterable) and not isinstance(given, str):
            return list(values)
        self.mistakes.append((option, f"a list is needed, not {type(given).__name__}: write {option}=[..]"))
        return []

    def read_settings(self, config: str | Path | None) -> tuple[Settings, list[ConfigError]]:
        """Read the file `config` and the environment. Return the settings with the overrides, and their errors."""
        settings, errors = read(config)
        for option, value in self._overrides.items():
            setattr(settings, option, value)
        return settings, errors

    def ignored_variables(self, settings: Settings, origins: Mapping[str, str]) -> Iterator[str]:
        """Yield a warning for each variable with a broker's URL that every app of this process overrides. `origins`
        has the brokers of `App.use`, which overrides on purpose. So does a test."""
        if _under_pytest():
            return
        apps = [app for reference in _of_apps.valuerefs() if (app := reference())]  # a thread may add one meanwhile
        for name, variable in origins_of(settings, origins).items():
            url = settings.brokers.get(name, {}).get("url")
            if url and variable.startswith(PREFIX) and not any(app._uses(name, url) for app in apps):
                yield (
                    f"{variable} is ignored, because the code gives broker {name!r} another URL. To use the variable, "
                    "remove that broker from App(..). Messages that wait on it do not move"
                )

    def _uses(self, name: str, url: str) -> bool:
        """Return whether the app uses the configured `url` of a broker. Its code may pass it on, with more options."""
        given = [str(getattr(broker, "url", broker)) for broker in self.brokers.values()]
        is_passed_on = any(one == url or one.startswith((f"{url}?", f"{url}&")) for one in given)
        return is_passed_on or name not in self.brokers


def _under_pytest() -> bool:
    """Return whether a test runs in this process. A program that a test starts inherits only the variable."""
    return "pytest" in sys.modules and "PYTEST_CURRENT_TEST" in os.environ
