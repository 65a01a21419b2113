"""Fills the parameters of providers like those of a handler. It translates the markers of FastAPI and FastStream."""

from __future__ import annotations

import logging
import re
import typing
from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from functools import partial
from inspect import Parameter
from typing import TYPE_CHECKING, Annotated, Any

from streamfw.brokerkit.private.others import FAST_DEPENDS
from streamfw.codec.type_hints import unmarked, without_none
from streamfw.errors import ArgumentError
from streamfw.message import Message
from streamfw.vocabulary.parameters import Header

from .faststream_markers import faststream_mistake, reads_context
from .providers import Fresh, Provider, dependency_in, marker_in
from .unit_types import class_of, session_base

if TYPE_CHECKING:
    from .signature import _CallBuilder

__all__ = ["with_providers"]

_OF_HTTP = ("starlette.", "fastapi.")
_OF_QUERIES = (str, int, float, bool)


def with_providers(build: _CallBuilder, dependencies: object) -> None:
    """Add what the providers ask for to the call, and set `build.provided`."""
    if build.place == "process":
        return build.error("Depends: providers stay in the app's own process; let the handler call them itself")
    if not isinstance(dependencies, list | tuple):
        return build.error("dependencies: a list is needed: write dependencies=[Depends(..)]")
    if FAST_DEPENDS.problem:
        return build.error(FAST_DEPENDS.problem)
    try:
        from .provided import provided
    except ImportError as error:
        return build.error(f"Depends needs fast-depends 3 ({error}): pip install 'streamfw[depends]'")
    needs: dict[str, Provider] = {}
    uses = [(str(place), one, one) for place, one in enumerate(dependencies)]
    for name, hint, default in uses + [(one.name, hint, one.default) for one, hint in build.dependent]:
        try:
            if (marker := dependency_in(hint, default)) is None:
                raise TypeError(f"{default!r} is no Depends(..)")
            needs[name] = Provider(marker, Parameter.empty if hint is marker else hint)
        except Exception as error:  # evaluating an annotation may raise anything
            build.error(f"{'dependencies' if name.isdigit() else f'parameter {name!r}'}: {error}")
    _note_contexts(build, "", needs)
    for provider in (one for need in needs.values() for one in need.walk()):
        _note_contexts(build, f"provider {provider.name}: ", provider.needs)
        units = len(build.units)
        for parameter, hint in provider.asks:
            _fill(build, provider, parameter, hint)
        is_own = session_base(class_of(provider.kind)) and len(build.units) == units
        if (
            build.transactional
            and is_own
            and not any(session_base(class_of(one.kind)) for one in provider.needs.values())
        ):
            build.warnings.append(
                f"the session of provider {provider.name} is outside of the message's transaction, so a retry writes "
                "again: take a session without Depends"
            )
    try:
        build.provided = None if build.errors else provided(build.handler, needs)
    except Exception as error:  # of pydantic
        build.error(f"the value of a provider cannot be validated, so write Depends(.., cast=False): {error}")


def _note_contexts(build: _CallBuilder, owner: str, needs: Mapping[str, Provider]) -> None:
    """Note each ``Context(..)`` of FastStream's FastAPI integration. It reads a header that only FastStream sets."""
    for name, provider in needs.items():
        if reads_context(provider.call) is not None:
            build.unfilled.append(f"{owner}{faststream_mistake(name, provider.marker)}")


def _fill(build: _CallBuilder, provider: Provider, parameter: Parameter, hint: Any) -> None:
    """Add the argument for one parameter of a provider to the call, unless it keeps its default."""
    name = re.sub(r"\W", "_", f"{provider.name.rpartition('.')[2]}_{parameter.name}_{len(build.arguments)}")
    kind, default, before = unmarked(hint)[0], parameter.default, len(build.errors)
    field = marker_in(hint, default, "fastapi.Param", "fastapi.Body", "faststream.Context")
    if field is not None and (default is field or default is Parameter.empty):
        if hasattr(field, "is_required"):
            make = partial(field.get_default, call_default_factory=True)
            default = Parameter.empty if field.is_required() else Fresh(make)
        else:
            default = Parameter.empty if field.required else field.default
    elif hasattr(field, "is_required"):
        default = Fresh(partial(deepcopy, default))
    context = getattr(field, "prefix", None)  # of FastStream
    if field is not None and type(field).__name__ == "Header":
        header = parameter.name.replace("_", "-") if field.convert_underscores else parameter.name
        alias = field.validation_alias if isinstance(field.validation_alias, str) else field.alias
        hint = Annotated[(str if kind is Parameter.empty else kind, Header(alias or header), *field.metadata)]
    elif context == "message.headers.":
        hint = Annotated[str if kind is Parameter.empty else kind, Header(field.name or parameter.name)]
    elif context == "" and (field.name or parameter.name) == "logger":
        default = logging.getLogger(build.handler.__module__)
    build.parameter(Parameter(name, Parameter.KEYWORD_ONLY, default=default), hint, of_provider=True)
    found = class_of(kind)
    of_http = found is not None and any(base.__module__.startswith(_OF_HTTP) for base in found.__mro__)
    if name not in build.arguments and len(build.errors) == before:
        if not of_http and (field is None or type(field).__name__ == "Body"):
            _from_body(build, provider, parameter.replace(default=default), kind, name)
        if name not in build.arguments and default is not Parameter.empty:
            build.names[f"_default_{name}"], build.arguments[name] = default, f"_default_{name}"
        elif name not in build.arguments and (mistake := faststream_mistake(parameter.name, hint, parameter.default)):
            build.error(f"provider {provider.name}: {mistake}")
        elif name not in build.arguments:
            build.error(
                f"provider {provider.name} takes {parameter.name}: {getattr(kind, '__name__', kind)}, which a message "
                "cannot give. A provider can take the body by its type, and what a handler can (Message, Header, "
                "State, ..): give the parameter a default, or use another provider"
            )
    provider.values[parameter.name] = name


def _from_body(build: _CallBuilder, provider: Provider, parameter: Parameter, kind: Any, name: str) -> None:
    """FastAPI passes the body to a parameter that is no part of the query. FastStream also passes its fields."""
    simple, required = class_of(kind) in _OF_QUERIES, parameter.default is Parameter.empty
    if build.body is None and required and kind is not Parameter.empty and not (simple and provider.of_fastapi):
        build.body = (parameter.name, kind)
    if build.body is None:
        return
    body = unmarked(build.body[1])[0]
    if build.batch and kind == list[Message]:
        build.arguments[name] = "list(message.messages)"
    elif not provider.of_fastapi and parameter.name != build.body[0] and _has_field(body, parameter.name, simple):
        build.names[f"_field_{name}"] = lambda value: _field(value, parameter)
        build.arguments[name] = f"_field_{name}(_body)"
    elif (without_none(kind) == without_none(body) and not simple) or (
        parameter.name == build.body[0] and kind in (body, Any, Parameter.empty)
    ):
        build.arguments[name] = "_body"


def _has_field(body: Any, name: str, simple: bool) -> bool:
    with suppress(Exception):  # evaluating an annotation may raise anything
        return name in typing.get_type_hints(body) or (simple and class_of(body) is dict)
    return simple and class_of(body) is dict


def _field(body: object, parameter: Parameter) -> object:
    name, default = parameter.name, parameter.default
    value = body.get(name, default) if isinstance(body, Mapping) else getattr(body, name, default)
    if value is Parameter.empty:
        raise ArgumentError(f"the body has no field {name!r}, which a provider takes")
    return value
