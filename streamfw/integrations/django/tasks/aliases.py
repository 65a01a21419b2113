"""The aliases of ``settings.TASKS`` that use this backend: their queues, options and mistakes."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from datetime import timedelta
from typing import Any, Final

from django.conf import settings

from streamfw.brokerkit.option_errors import near
from streamfw.component import ComponentUse
from streamfw.engine.assembly.declaration_checks import ELSEWHERE, option_mistakes
from streamfw.errors import ConfigError
from streamfw.jobs import Jobs
from streamfw.memory.broker import MemoryBroker
from streamfw.util.django_setup import BACKEND, task_aliases
from streamfw.vocabulary.declaration import declare

__all__ = ["Alias", "sound_aliases"]

_OF_SUBSCRIBER: Final = ("workers", "attempts", "backoff", "timeout")
_OPTIONS: Final = (*_OF_SUBSCRIBER, "keep")
_KEYS: Final = ("BACKEND", "QUEUES", "OPTIONS")
_LONGEST: Final = 200  # bytes of a name, which every database can index
_DEFAULT: Final = "default"


class Alias:
    """One entry of ``settings.TASKS``. Only `mistakes` works if there are any."""

    def __init__(self, name: str, params: Mapping[str, Any]) -> None:
        self.name, self._params = name, params
        self._queues, self._options = params.get("QUEUES", [_DEFAULT]), params.get("OPTIONS", {})
        self.prefix = f"tasks.{_escaped(name).replace('.', '%2E')}."

    @property
    def queues(self) -> list[str]:
        """The queues that have a subscriber."""
        return sorted(set(map(str, self._queues))) or [_DEFAULT]

    @property
    def keep(self) -> timedelta:
        """How long a result stays."""
        keep: timedelta = self._options.get("keep", Jobs().keep)
        return keep

    @property
    def subscriber_options(self) -> dict[str, Any]:
        """The options of each subscriber."""
        return {"attempts": 1} | {name: self._options[name] for name in _OF_SUBSCRIBER if name in self._options}

    def name_of(self, queue: str) -> str:
        """Return the name that the tasks of a queue are published to."""
        return self.prefix + _escaped(queue if self._queues else _DEFAULT)

    def handler_of(self, queue: str) -> str:
        """Return the name of a queue's handler, for ``--only`` and the settings. It cannot have a dot."""
        words = ["tasks", queue] if self.name == _DEFAULT else ["tasks", self.name, queue]
        return re.sub(r"\W", "_", "_".join(words))

    def mistakes(self) -> list[ConfigError]:
        """Return what is wrong with the entry."""
        found = [*self._key_mistakes(), *self.queue_mistakes(), *self._option_mistakes()]
        return [ConfigError(f"settings.TASKS[{self.name!r}]{where}", text) for where, text in found]

    def _key_mistakes(self) -> Iterator[tuple[str, str]]:
        for key in self._params if self._params.get("BACKEND") == BACKEND else ():  # a subclass may have more
            if str(key).lower() in _OPTIONS:
                yield f"[{key!r}]", f"is an option: write 'OPTIONS': {{{key.lower()!r}: ..}}"
            elif key not in _KEYS:
                yield f"[{key!r}]", f"there is no such key: the keys are {', '.join(_KEYS)}"

    def queue_mistakes(self) -> Iterator[tuple[str, str]]:
        """Yield the place and the text of each mistake in ``QUEUES``."""
        if isinstance(self._queues, str | bytes) or not isinstance(self._queues, Collection):
            yield "['QUEUES']", f"a list of names is needed, not {self._queues!r}: write ['default', 'mail']"
            return
        for queue in self._queues:
            if not isinstance(queue, str) or not queue:
                yield "['QUEUES']", f"{queue!r} is no name: write text that is not empty"
            elif len(self.name_of(queue).encode()) > _LONGEST:
                yield "['QUEUES']", f"{self.name_of(queue)!r} has over {_LONGEST} bytes: shorten the queue's name"

    def _option_mistakes(self) -> Iterator[tuple[str, str]]:
        if not isinstance(self._options, Mapping):
            yield "['OPTIONS']", f"a dict is needed, not {type(self._options).__name__}: write {{'workers': 4}}"
            return
        for option in self._options:
            if option not in _OPTIONS:
                yield f"['OPTIONS'][{option!r}]", f"there is no such option{_proposal(str(option).lower())}"
        for option, text in option_mistakes(declare(print, "tasks", self.subscriber_options)):
            yield f"['OPTIONS'][{option!r}]", text
        use = ComponentUse(brokers={_DEFAULT: MemoryBroker()}, subscribers=(), publishes=False)
        for text in Jobs(keep=self.keep, store=_DEFAULT).check(use):
            yield "['OPTIONS']['keep']", text


def sound_aliases() -> list[Alias]:
    """Return the aliases with this backend. Raises `ConfigError` if there is none, and for the first mistake."""
    aliases = [Alias(name, settings.TASKS[name]) for name in task_aliases()]
    if not aliases:
        raise ConfigError(
            "settings.TASKS",
            f"no alias has streamfw's backend: write TASKS = {{'default': {{'BACKEND': {BACKEND!r}}}}}",
        )
    for alias in aliases:
        if mistakes := alias.mistakes():
            raise mistakes[0]
    return aliases


def _proposal(option: str) -> str:
    if (ours := ELSEWHERE.get(option, "").partition(" ")[0]) in _OPTIONS:
        return f"; here it is called {ours!r}"
    return near(option, _OPTIONS) or f"; the options are {', '.join(_OPTIONS)}"


def _escaped(part: str) -> str:
    """Return a part of a name without signs that have a meaning. The ending ``.dead`` is that of dead letters."""
    return re.sub(r"[^\w.-]|(?<![^.])d(?=ead\Z)", _percent, part)


def _percent(sign: re.Match[str]) -> str:
    return "".join(f"%{byte:02X}" for byte in sign[0].encode(errors="surrogatepass"))
