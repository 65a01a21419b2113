"""Collects the declarations of the handlers and routers that an app was given, and runs the builder on them."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from types import CoroutineType, ModuleType
from typing import Any, Final

import msgspec

from streamfw.broker import Broker
from streamfw.component import Component
from streamfw.engine.assembly.builder import Builder
from streamfw.engine.assembly.built import AppDeclaration, Built
from streamfw.engine.publishing.publisher import Publisher
from streamfw.errors import ConfigError
from streamfw.errors.passwords import without_passwords
from streamfw.inbox import Inbox
from streamfw.outbox.outbox import Outbox
from streamfw.outbox.tracked import Tracked
from streamfw.util.functions import location_of
from streamfw.vocabulary.cases import IN_SWITCHES
from streamfw.vocabulary.declaration import Declaration, declarations
from streamfw.vocabulary.router import Router

_KEYWORDS: Final[Mapping[type, str]] = {
    Outbox: "outbox=..",
    Publisher: "publishers=[..]",
    Inbox: "middleware=[..]",
    Tracked: "middleware=[..], publish_middleware=[..]",
    Component: "components=[..]",
}
"""For each class, the keyword with which `App` takes its objects. The first class that matches an object counts."""


def build_app(
    app: AppDeclaration,
    handlers: Sequence[Callable[..., Any] | Router],
    publishers: Sequence[Publisher[Any]],
    errors: Sequence[ConfigError],
    mistakes: Sequence[tuple[str, str]],
) -> Built:
    """Build an app, or raise one `ExceptionGroup` with everything that is wrong. The group includes the `errors` of
    the configuration, and the `mistakes` in the app's arguments, each of which is an argument's name and a text."""

    def build_with(builder: Builder) -> Built:
        for argument, mistake in mistakes:
            builder.wrong(argument, mistake)
        return builder.build(_declarations(handlers, builder), publishers)

    builder = Builder(app, errors)
    try:
        return build_with(builder)
    except ExceptionGroup:
        # Some tables may be in the default broker's database or in the store. The first attempt has assumed the
        # default broker. If the app builds without mistakes when those tables are in the store, that build is used.
        if in_doubt := builder.tables_in_doubt():
            app.tables_in_store |= in_doubt
            with suppress(ExceptionGroup):
                return build_with(Builder(app, errors))
        raise


def _declarations(handlers: Sequence[Callable[..., Any] | Router], builder: Builder) -> list[Declaration]:
    """Return the declarations of all handlers. Report to `builder` each object that is not a marked handler."""
    found: list[Declaration] = []
    seen: list[object] = []
    for handler in handlers:
        if isinstance(handler, Router):
            found.extend(handler.declarations())
            continue
        given: object = handler
        if isinstance(given, list | tuple):
            builder.wrong("subscribers", "are given one by one, App(ship, bill), or with a star: App(*handlers)")
            continue
        if (mistake := _other_argument(given)) is not None:
            builder.wrong("subscribers", mistake)
            continue
        name = getattr(handler, "__qualname__", None) or without_passwords(repr(handler))
        if handler in seen:
            builder.wrong(name, "is given twice")
            continue
        seen.append(handler)
        marked = declarations(handler)
        if not marked:
            place = location_of(handler) if callable(handler) else ""
            text = "is not marked with @subscriber, so nobody knows what it handles"
            if any(handler is case for case in IN_SWITCHES):
                text = "is a case: give the app its Switch instead"
            elif callable(handler) and "." in name.rpartition("<locals>.")[2]:  # It is defined in a class.
                text += "; @subscriber must stand below @classmethod or @staticmethod"
            builder.wrong(name, text, place)
        # The app must call the object that it was given. That may be a bound method, or a decorator's wrapper around
        # the function that @subscriber has marked.
        found.extend(msgspec.structs.replace(one, handler=handler) for one in marked)
    return found


def _other_argument(given: object) -> str | None:
    """Return the remedy if one of the positional arguments of `App` is not meant as a function at all, or None."""
    if declarations(given):
        return None
    if isinstance(given, Broker) or _is_address(given):  # An address may contain a password.
        return "a broker or its URL is given by keyword: write App(.., broker=..)"
    if isinstance(given, str):
        return (
            f"{given!r} is text, and a handler is the function itself. To name the app, write App(.., name={given!r})"
        )
    if isinstance(given, CoroutineType):
        return f"{given.__name__}(..) is called, and a handler is the function itself: write App({given.__name__})"
    if isinstance(given, ModuleType):
        return f"{given.__name__} is a module: give its handlers one by one, or a Router that has them"
    for kind, keyword in _KEYWORDS.items():
        if isinstance(given, kind):
            return f"{type(given).__name__}(..) is given by keyword: write App(.., {keyword})"
    return None


def _is_address(given: object) -> bool:
    """Return whether `given` is a URL, as text or as an object, or text like ``host=db password=..``."""
    if isinstance(given, str):
        return any(sign in given for sign in ("://", "=", "@"))
    return not callable(given) and re.match(r"[\w+.-]+://", str(given)) is not None
