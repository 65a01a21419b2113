"""Recognises sessions of SQLAlchemy in annotations, without importing it."""

from __future__ import annotations

import types
import typing
from contextlib import suppress
from functools import partial
from typing import Annotated, get_args, get_origin

from streamfw.util.functions import function_of
from streamfw.util.signatures import hints_of, signature_of
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.parameters import UnitConnection

from .providers import Provider, dependency_in


def class_of(hint: object) -> type | None:
    """Return the class in ``T``, ``T[..]`` or ``T | None``. None for other annotations."""
    kind = _required(hint)
    kind = get_origin(kind) or kind
    return kind if isinstance(kind, type) and kind not in (types.UnionType, Annotated) else None


def _required(hint: object) -> object:
    parts = set(get_args(hint)) - {type(None)} if get_origin(hint) in (typing.Union, types.UnionType) else set()
    return parts.pop() if len(parts) == 1 else hint


def session_base(kind: type | None) -> str | None:
    """Return ``AsyncSession`` or ``Session`` for those classes and their subclasses."""
    names = (base.__name__ for base in (kind or object).__mro__ if base.__module__.startswith("sqlalchemy."))
    return next((name for name in names if name in ("AsyncSession", "Session")), None)


def session_in(hint: object) -> type | None:
    """Return the class of the session that an annotation asks the transaction for. One with another marker, such as
    `State`, has another origin."""
    hint = _required(hint)
    if get_origin(hint) is Annotated:
        hint, *markers = get_args(hint)
        if not any(map(_marks_unit, markers)):
            return None
    return kind if session_base(kind := class_of(hint)) else None


def sessions_of(d: Declaration) -> list[type]:
    """Return the classes of the sessions that a handler and its providers take. The cases of a switch share a
    transaction, so each of them gets the classes of all."""
    return [kind for one in d.per_handler() for hint in _asked_by(one) if (kind := session_in(hint))]


def needs_transaction(d: Declaration) -> bool:
    """Return whether a handler has a required parameter that only a transaction can fill."""
    with suppress(Exception):  # reported with the parameters
        hints = hints_of(function_of(d.handler))
        for name, parameter in signature_of(d.handler).parameters.items():
            hint = hints.get(name)
            is_required = parameter.default is parameter.empty and _required(hint) is hint
            if is_required and (session_in(hint) or any(map(_marks_unit, get_args(hint)))):
                return True
    return False


def _marks_unit(marker: object) -> bool:
    return marker is UnitConnection or isinstance(marker, UnitConnection)


def _asked_by(d: Declaration) -> list[object]:
    given = ("return", *(d.handler.keywords if isinstance(d.handler, partial) else ()))
    asked: list[object] = []
    with suppress(Exception):  # reported with the parameters
        hints = hints_of(function_of(d.handler))
        asked += [hint for name, hint in hints.items() if name not in given]
        uses = [(hints.get(name), one.default) for name, one in signature_of(d.handler).parameters.items()]
        for hint, default in (*uses, *((one, one) for one in d.dependencies or ())):
            if not session_in(hint) and (marker := dependency_in(hint, default)) is not None:
                asked += [wanted for one in Provider(marker, hint).walk() for _, wanted in one.asks]
    return asked
