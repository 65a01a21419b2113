"""Reads the providers behind ``Depends``, of FastAPI or of fast-depends, without importing either.

For a `def` handler, the setup and the cleanup of an async provider run in separate tasks. So the provider cannot keep a
task group open across its ``yield``.
"""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from streamfw.codec.type_hints import unmarked
from streamfw.util.functions import function_of, name_of
from streamfw.util.signatures import signature_of

OVERRIDES: Final[ContextVar[Mapping[Any, Callable[..., Any]]]] = ContextVar("streamfw_overrides")
"""Providers and their replacements, while a `TestApp` builds its app."""


class Fresh(NamedTuple):
    """A default that is made for each call of a provider, as FastAPI does."""

    make: Callable[[], object]


def marker_in(hint: object, default: object, *names: str) -> Any:
    """Return the default or annotation of a parameter that is of one of these classes, such as ``fastapi.Query``."""
    for one in (default, *reversed(unmarked(hint)[1])):
        if any(f"{base.__module__.partition('.')[0]}.{base.__name__}" in names for base in type(one).__mro__):
            return one
    return None


def dependency_in(hint: object, default: object = None) -> Any:
    """Return the ``Depends(..)`` of a parameter, or None."""
    return marker_in(_without_alias(hint), default, "fastapi.Depends", "fast_depends.Dependant")


def _without_alias(hint: object) -> object:
    """Return the value of a ``type`` statement. Whoever needs the type reports an undefined name in it."""
    with suppress(NameError):
        return getattr(hint, "__value__", hint)
    return hint


class Provider:
    """One use of a provider, for a value of the type `kind`. Raises `TypeError` if it cannot be used.

    `needs` has the providers of its parameters, and `asks` its other parameters. `values` names the arguments of the
    handler's call that fill those.
    """

    def __init__(self, marker: Any, hint: Any) -> None:
        self.marker = marker
        self.kind = unmarked(_without_alias(hint))[0]
        self.original = marker.dependency or self.kind
        if not callable(self.original) or self.original is inspect.Parameter.empty:
            raise TypeError(f"Depends takes a function or a class, not {marker.dependency!r}")
        self.call = next((new for old, new in OVERRIDES.get({}).items() if old == self.original), self.original)
        self.name = name_of(self.call)
        self.of_fastapi = not hasattr(marker, "cast")
        if getattr(marker, "scope", None) == "lifespan":
            raise TypeError(f"{self.name} has scope='lifespan': yield its value in the app's lifespan, and take State")
        if getattr(marker, "max_concurrency", None):
            raise TypeError(f"{self.name} has max_concurrency=: give the subscribers one Limit instead")
        self.needs: dict[str, Provider] = {}
        self.asks: list[tuple[inspect.Parameter, Any]] = []
        self.values: dict[str, str] = {}
        for parameter in signature_of(typing.get_origin(self.call) or self.call).parameters.values():
            hint = self._evaluated(parameter.annotation)
            if (inner := dependency_in(hint, parameter.default)) is not None:
                self.needs[parameter.name] = Provider(inner, hint)
            elif parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                self.asks.append((parameter, hint))

    def _evaluated(self, annotation: object) -> object:
        """Like FastAPI, it leaves a name that only a type checker imports."""
        function = inspect.unwrap(function_of(typing.get_origin(self.call) or self.call))
        names = vars(sys.modules.get(function.__module__, sys))
        if isinstance(function, type):  # it may inherit its constructor from another module
            init = inspect.unwrap(inspect.getattr_static(function, "__init__"))
            parameters = signature_of(init).parameters.values() if inspect.isfunction(init) else ()
            if any(parameter.annotation is annotation for parameter in parameters):
                names = names | init.__globals__
        with suppress(NameError):
            holder = SimpleNamespace(__annotations__={"it": annotation})
            return typing.get_type_hints(holder, getattr(function, "__globals__", names), include_extras=True)["it"]
        return annotation

    def walk(self) -> Iterator[Provider]:
        """Yield it and all that it needs."""
        yield self
        for one in self.needs.values():
            yield from one.walk()
