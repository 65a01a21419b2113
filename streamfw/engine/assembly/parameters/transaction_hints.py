"""Recognises the annotations that ask for a handler's transaction, also called its unit of work.

They are sessions of SQLAlchemy, which is not imported for this, and types with the marker `UnitConnection`.

The build needs to know that before it compiles a handler, to choose the kind of its transaction. A marker is what
stands beside the type in ``Annotated``. A provider is a function in ``Depends(..)``. A switch is a subscriber with one
handler, or case, per message type.
"""

from __future__ import annotations

import types
import typing
from contextlib import suppress
from functools import partial
from typing import Annotated, get_args, get_origin

from streamfw.util.functions import annotated_function_of
from streamfw.util.signatures import hints_of, signature_of
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.parameters import UnitConnection

from .providers import Provider, dependency_in


def class_of(hint: object) -> type | None:
    """Return the class in ``T``, ``T[..]`` or ``T | None``. None for other annotations."""
    cls = _without_optional(hint)
    cls = get_origin(cls) or cls
    return cls if isinstance(cls, type) and cls not in (types.UnionType, Annotated) else None


def _without_optional(hint: object) -> object:
    """Return ``T`` for ``T | None``, and any other annotation unchanged."""
    if get_origin(hint) is not typing.Union:
        return hint
    parts = [part for part in get_args(hint) if part is not types.NoneType]
    return parts[0] if len(parts) == 1 else hint


def session_base(cls: type | None) -> str | None:
    """Return the name ``"AsyncSession"`` or ``"Session"`` if `cls` is that class of SQLAlchemy or a subclass, and else
    None.
    """
    names = (base.__name__ for base in (cls or object).__mro__ if base.__module__.startswith("sqlalchemy."))
    return next((name for name in names if name in ("AsyncSession", "Session")), None)


def session_in(hint: object) -> type | None:
    """Return the class of the session that an annotation asks the transaction for, or None.

    A session with another marker, such as `State`, does not come from the transaction.
    """
    hint = _without_optional(hint)
    if get_origin(hint) is Annotated:
        hint, *markers = get_args(hint)
        if not any(map(_is_unit_marker, markers)):
            return None
    return cls if session_base(cls := class_of(hint)) else None


def sessions_of(declaration: Declaration) -> list[type]:
    """Return the classes of the sessions that a handler and its providers take.

    The cases of a switch share a transaction, so each of them gets the classes of all.
    """
    return [
        cls for handler in declaration.per_handler() for hint in _parameter_hints(handler) if (cls := session_in(hint))
    ]


def needs_transaction(declaration: Declaration) -> bool:
    """Return whether a handler has a required parameter that only a transaction can fill."""
    with suppress(Exception):  # `ParameterReader` reports annotations that cannot be evaluated.
        hints = hints_of(annotated_function_of(declaration.handler))
        for name, parameter in signature_of(declaration.handler).parameters.items():
            hint = hints.get(name)
            is_required = parameter.default is parameter.empty and _without_optional(hint) is hint
            if is_required and (session_in(hint) or any(map(_is_unit_marker, get_args(hint)))):
                return True
    return False


def _is_unit_marker(marker: object) -> bool:
    return marker is UnitConnection or isinstance(marker, UnitConnection)


def _parameter_hints(declaration: Declaration) -> list[object]:
    """Return the annotations of the parameters of a handler and of its providers."""
    # The keywords that a `partial` fills.
    skipped = ("return", *(declaration.handler.keywords if isinstance(declaration.handler, partial) else ()))
    all_hints: list[object] = []
    with suppress(Exception):  # `ParameterReader` reports annotations that cannot be evaluated.
        hints = hints_of(annotated_function_of(declaration.handler))
        all_hints += [hint for name, hint in hints.items() if name not in skipped]
        # (annotation, default) of each parameter. For an entry of `dependencies`, the marker stands for both.
        uses = [
            (hints.get(name), parameter.default)
            for name, parameter in signature_of(declaration.handler).parameters.items()
        ]
        for hint, default in (*uses, *((dependency, dependency) for dependency in declaration.dependencies or ())):
            if not session_in(hint) and (marker := dependency_in(hint, default)) is not None:
                all_hints += [
                    provider_hint
                    for provider in Provider(marker, hint).walk()
                    for _, provider_hint in provider.parameters
                ]
    return all_hints
