"""Applies the configuration to the declared subscribers: which of them run in this process, and with which options."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from streamfw.broker import NamesQueue
from streamfw.config.settings import Settings, SubscriberSettings
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.features.scheduling.schedule import Schedule
from streamfw.util.functions import name_of
from streamfw.util.near import near
from streamfw.vocabulary.declaration import OF_COMMANDS, Declaration
from streamfw.vocabulary.template import shape_of

from .checks.declaration_checks import option_mistakes
from .findings import Findings

_CONFIGURABLE: Final = ("workers", "prefetch", "timeout", "attempts", "group")
_OF_LETTER_HANDLERS: Final = ("workers", "prefetch", "timeout", "attempts")


def short_name(d: Declaration) -> str:
    """Return the name by which the configuration refers to a handler: that of its function, without a class."""
    return d.handler_name.rpartition(".")[2]


def _letter_handler_name(d: Declaration) -> str | None:
    return name_of(d.on_dead_letter).rpartition(".")[2] if callable(d.on_dead_letter) else None


def _names_case(name: str, declared: Sequence[Declaration]) -> str | None:
    """Return the mistake if a setting names a case instead of its switch, or a handler of dead letters."""
    for d in declared:
        if name == _letter_handler_name(d):
            own = ", ".join(_OF_LETTER_HANDLERS)
            return f"{name} runs with its subscriber, and has only the settings {own}: name {short_name(d)!r}"
        if d.switch is not None and name in map(short_name, d.per_handler()):
            return f"{name} is a case, and all cases of a switch run together: name the switch, {short_name(d)!r}"
    return None


class Selection:
    """The settings ``subscribers`` and ``only`` of one app.

    A sender or a command often reads the configuration of a service. It has no handlers of the user among the
    `declared` ones, so it ignores the names that it does not know.
    """

    def __init__(self, settings: Settings, declared: Sequence[Declaration], findings: Findings) -> None:
        self._ignores_unknown = all(d.handler in list(OF_COMMANDS) for d in declared)
        self._settings = settings
        self._findings = findings

    def _settings_of(self, d: Declaration) -> SubscriberSettings:
        return self._settings.subscribers.get(short_name(d), SubscriberSettings())

    def is_enabled(self, d: Declaration) -> bool:
        """Return False if the configuration disables this subscriber."""
        return self._settings_of(d).enabled

    def group_of(self, d: Declaration) -> str:
        """Return the group from the configuration, or else from the code, or else the app's name."""
        return self._settings_of(d).group or d.group or self._settings.name

    def transactional(self, d: Declaration) -> bool | None:
        """Return the setting ``transactional``, which `plan_transaction` combines with the option."""
        return self._settings_of(d).transactional if d.letters_of is None else None

    def configured(self, d: Declaration) -> Declaration:
        """Return the declaration with the options that the configuration overrides, except `transactional`."""
        settings = self._settings_of(d)
        options = _CONFIGURABLE if d.letters_of is None else _OF_LETTER_HANDLERS
        changes = {name: value for name in options if (value := getattr(settings, name)) is not None}
        return msgspec.structs.replace(d, **changes) if changes else d

    def checked(self, declared: Declaration) -> Declaration:
        """Return the configured declaration, and report its wrong options.

        A mistake that only the configuration causes is reported under the setting's key, not at the handler's line.
        """
        d = self.configured(declared)
        in_code = option_mistakes(declared)
        for option, message in option_mistakes(d, self.transactional(d)):
            if (option, message) in in_code:
                self._findings.wrong_subscriber(d, f"{option}: {message}")
            else:
                self._findings.wrong_setting(f"subscribers.{short_name(d)}.{option}", message)
        return d

    def check_names(self, declared: Sequence[Declaration]) -> None:
        """Report each entry of the setting ``subscribers`` that names no handler."""
        names = [short_name(d) for d in declared]
        for name, settings in self._settings.subscribers.items():
            only_tunes = settings.enabled and settings.group is None and settings.transactional is None
            if only_tunes and name in map(_letter_handler_name, declared):
                continue
            if name not in names and not self._ignores_unknown:
                text = _names_case(name, declared) or f"no handler has this name{near(name, names)}"
                self._findings.wrong_setting(f"subscribers.{name}", text)

    def check_only(self, declared: Sequence[Declaration]) -> None:
        """Report each entry of the setting ``only`` that names no enabled handler."""
        names = [short_name(d) for d in declared if self.is_enabled(d)]
        for name in self._settings.only or ():
            if name not in names and not self._ignores_unknown:
                text = _names_case(name, declared) or f"no handler has the name {name!r}{near(name, names)}"
                self._findings.wrong_setting("only", text)

    def running_here(self, declared: Sequence[Declaration], always: Sequence[object]) -> list[Declaration]:
        """Return the subscribers that run in this process. The handlers in `always` run even if ``only`` omits them."""
        enabled = [d for d in declared if self.is_enabled(d)]
        wanted = self._settings.only
        if wanted is None:
            return enabled
        if wanted and self._ignores_unknown and not any(short_name(d) in wanted for d in declared):
            return enabled
        return [d for d in enabled if short_name(d) in wanted or d.handler in always]

    def refuse_duplicates(self, declared: Sequence[Declaration]) -> None:
        """Report subscribers that have the same broker, name and group as an earlier one."""
        seen: dict[tuple[object, ...], Declaration] = {}
        for d in map(self.configured, declared):
            group = d.group if d.group is not None else self._settings.name
            name = f"schedule.{d.source.identity or short_name(d)}" if isinstance(d.source, Schedule) else d.name
            if d.template is not None:
                name = shape_of(d.template)
            key = (d.broker, name, d.handler_name if is_broadcast(name) else group)
            if key in seen and is_broadcast(name):  # each handler gets a copy, but logs and metrics need its name
                self._findings.wrong_subscriber(d, "it is in the app twice: remove one, or give one another name")
            elif d.name and key in seen:
                own = "queue" if isinstance(d.source, NamesQueue) else "group="
                self._findings.wrong_subscriber(
                    d,
                    f"{seen[key].where} subscribes to the same name in the same group {group!r}; each "
                    f"message would reach one of them by chance: give one a {own} of its own. Choose the one that you "
                    "have added, because the other one keeps the waiting messages",
                )
            seen.setdefault(key, d)
