"""Checks the arguments of `App`, and lets them override the configuration."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from streamfw.broker import Broker
from streamfw.component import Component
from streamfw.config.reading import read
from streamfw.config.settings import Settings
from streamfw.engine.assembly.placement import offload_mistakes
from streamfw.engine.publishing.publisher import Publisher
from streamfw.errors import ConfigError

__all__ = ["Arguments"]

T = TypeVar("T")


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
        self.brokers: dict[str, str | Broker] = dict(given)
        if broker is not None:
            if "default" in self.brokers:
                self.mistakes.append(("broker", "is the broker 'default', which brokers= names too"))
            self.brokers["default"] = broker
        self.publishers = self._listed("publishers", publishers)
        self.components = self._listed("components", components)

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
