"""Fills the parameters of providers like those of a handler, and translates the markers of FastAPI and FastStream."""

from __future__ import annotations

import logging
import re
import typing
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from inspect import Parameter
from typing import Annotated, Any, NamedTuple

from streamfw.brokerkit.private.others import FAST_DEPENDS
from streamfw.codec.type_hints import unmarked, without_none
from streamfw.errors import ArgumentError
from streamfw.vocabulary.parameters import Header

from .faststream_markers import faststream_mistake, reads_context
from .parameter_reader import ALL_MESSAGES, BODY, ParameterReader
from .providers import Fresh, Provider, dependency_in, marker_in
from .unit_types import class_of, session_base
from .whole_messages import element_of, is_messages, mentions_message, takes_batch

_OF_HTTP = ("starlette.", "fastapi.")
_OF_QUERIES = (str, int, float, bool)


class Providers(NamedTuple):
    """The providers of one handler. `call` runs them and then the handler, and is None if there are none.

    `context_mistakes` are the errors for uses of FastStream's ``Context(..)``. They apply only if the providers are
    called, so the caller decides whether to report them.
    """

    call: Callable[..., Any] | None = None
    context_mistakes: Sequence[str] = ()


class _Argument(str):
    """The name of the call's argument for a provider's parameter. Its `repr`, which errors show, is what the user has
    written."""

    __slots__ = ("_provider", "written")
    _provider: str
    written: str

    @classmethod
    def of(cls, provider: Provider, parameter: str, number: int) -> _Argument:
        name = cls(re.sub(r"\W", "_", f"{provider.name.rpartition('.')[2]}_{parameter}_{number}"))
        name.written = parameter
        name._provider = provider.name
        return name

    def __repr__(self) -> str:
        return f"{self.written!r} of provider {self._provider}"


def read_providers(reader: ParameterReader, dependencies: object) -> Providers:
    """Add the arguments that the providers need to `reader`, and report the providers' mistakes to `reader` too.

    `dependencies` is the subscriber's option: providers whose values no parameter takes.
    """
    if reader.place == "process":
        return _refused(reader, "Depends: providers stay in the app's own process; let the handler call them itself")
    if not isinstance(dependencies, list | tuple):
        return _refused(reader, "dependencies: a list is needed: write dependencies=[Depends(..)]")
    if FAST_DEPENDS.problem:
        return _refused(reader, FAST_DEPENDS.problem)
    try:
        from .provided import provided
    except ImportError as error:
        return _refused(reader, f"Depends needs fast-depends 3 ({error}): pip install 'streamfw[depends]'")
    needs = _needs(reader, dependencies)
    context_mistakes = list(_context_mistakes("", needs))
    for provider in (one for need in needs.values() for one in need.walk()):
        context_mistakes += _context_mistakes(f"provider {provider.name}: ", provider.needs)
        _fill_all(reader, provider)
    call = None
    try:
        call = None if reader.errors else provided(reader.handler, needs)
    except Exception as error:  # Pydantic raises several kinds of errors for a type that it cannot validate.
        reader.error(f"the value of a provider cannot be validated, so write Depends(.., cast=False): {error}")
    return Providers(call, context_mistakes)


def _refused(reader: ParameterReader, mistake: str) -> Providers:
    reader.error(mistake)
    return Providers()


def _needs(reader: ParameterReader, dependencies: Sequence[object]) -> dict[str, Provider]:
    """Return the handler's own providers by parameter.

    A provider in `dependencies` has no parameter, so its key is its index in that list, as text.
    """
    needs: dict[str, Provider] = {}
    uses = [(str(place), one, one) for place, one in enumerate(dependencies)]
    for name, hint, default in uses + [(one.name, hint, one.default) for one, hint in reader.dependent]:
        try:
            if (marker := dependency_in(hint, default)) is None:
                raise TypeError(f"{default!r} is no Depends(..)")
            needs[name] = Provider(marker, Parameter.empty if hint is marker else hint)
        except Exception as error:  # Evaluating an annotation may raise anything.
            reader.error(f"{'dependencies' if name.isdigit() else f'parameter {name!r}'}: {error}")
    return needs


def _context_mistakes(owner: str, needs: Mapping[str, Provider]) -> Iterator[str]:
    """Yield an error for each ``Context(..)`` of FastStream's FastAPI integration, which only FastStream can fill."""
    for name, provider in needs.items():
        if reads_context(provider.call) is not None:
            yield f"{owner}{faststream_mistake(name, provider.marker)}"


def _fill_all(reader: ParameterReader, provider: Provider) -> None:
    """Add the arguments of one provider, and warn if it opens a session beside the message's transaction."""
    units_before = len(reader.units)
    for parameter, hint in provider.asks:
        _fill(reader, provider, parameter, hint)
    takes_transaction = len(reader.units) > units_before
    takes_session = any(session_base(class_of(one.kind)) for one in provider.needs.values())
    opens_session = session_base(class_of(provider.kind)) and not takes_transaction and not takes_session
    if reader.transactional and opens_session and not reader.joins_sessions:
        reader.warn(
            f"the session of provider {provider.name} is outside of the message's transaction, so a retry writes "
            "again: take a session without Depends, or pass Sessions(maker, join=True)"
        )


def _fill(reader: ParameterReader, provider: Provider, parameter: Parameter, hint: Any) -> None:
    """Add the argument for one parameter of a provider to the call. If a message has no value, pass the default."""
    name = _Argument.of(provider, parameter.name, len(reader.arguments))
    provider.values[parameter.name] = name
    kind = unmarked(hint)[0]
    field = marker_in(hint, parameter.default, "fastapi.Param", "fastapi.Body", "faststream.Context")
    default = _default_of(parameter, field, reader.handler)
    hint = _as_our_header(parameter.name, kind, field) or hint

    errors_before = len(reader.errors)
    _fill_as_for_handler(reader, Parameter(name, Parameter.KEYWORD_ONLY, default=default), kind, hint)
    if name in reader.arguments or len(reader.errors) > errors_before:
        return

    if _may_be_of_body(kind, field):
        _from_body(reader, provider, parameter.replace(default=default), kind, name)
    if name in reader.arguments:
        return

    if default is not Parameter.empty:
        reader.fill(name, reader.define(f"_default_{name}", default))
        if (advice := _instead_of_default(reader, parameter, hint)) is not None:
            reader.warn(f"parameter {name!r} always gets its default: {advice}")
    elif mistake := reader.foreign_mistake(parameter.name, hint, parameter.default):
        reader.error(f"provider {provider.name}: {mistake}")
    else:
        reader.error(
            f"provider {provider.name} takes {parameter.name}: {getattr(kind, '__name__', kind)}, which a message "
            "cannot give. A provider can take the body by its type, and what a handler can (Message, "
            "list[Message], Header, State, ..): give the parameter a default, or use another provider"
        )


def _default_of(parameter: Parameter, field: Any, handler: Callable[..., object]) -> object:
    """Return the default of a parameter. `field` is its marker of FastAPI or FastStream, or None."""
    if field is None:
        return parameter.default
    if getattr(field, "prefix", None) == "" and (field.name or parameter.name) == "logger":  # FastStream's Logger
        return logging.getLogger(handler.__module__)

    is_of_fastapi = hasattr(field, "is_required")  # which gives each call its own copy
    has_own_default = parameter.default is not field and parameter.default is not Parameter.empty
    if has_own_default:
        return Fresh(partial(deepcopy, parameter.default)) if is_of_fastapi else parameter.default
    if is_of_fastapi:
        return Parameter.empty if field.is_required() else Fresh(partial(field.get_default, call_default_factory=True))
    return Parameter.empty if field.required else field.default


def _as_our_header(parameter: str, kind: Any, field: Any) -> object:
    """Return an annotation with `Header` in place of FastAPI's or FastStream's marker of a header. Otherwise None."""
    if kind is Parameter.empty:
        kind = str
    if type(field).__name__ == "Header":
        header = parameter.replace("_", "-") if field.convert_underscores else parameter
        alias = field.validation_alias if isinstance(field.validation_alias, str) else field.alias
        return Annotated[(kind, Header(alias or header), *field.metadata)]
    if getattr(field, "prefix", None) == "message.headers.":
        return Annotated[kind, Header(field.name or parameter)]
    return None


def _fill_as_for_handler(reader: ParameterReader, argument: Parameter, kind: object, hint: object) -> None:
    if is_messages(kind):
        reader.fill_messages(argument.name)
    elif reader.batch and takes_batch(kind):
        reader.takes_message = True
        reader.fill(argument.name, "message")
    else:
        reader.read_marked(argument, hint)


def _may_be_of_body(kind: object, field: object) -> bool:
    """Return False for an object of HTTP, for the message, and for a parameter that a marker leads elsewhere."""
    found = class_of(kind)
    if found is not None and any(base.__module__.startswith(_OF_HTTP) for base in found.__mro__):
        return False
    return not mentions_message(kind) and (field is None or type(field).__name__ == "Body")


def _instead_of_default(reader: ParameterReader, parameter: Parameter, hint: Any) -> str | None:
    """Return advice if a parameter that nothing fills seems to ask for the message or its body. Otherwise None."""
    kind = without_none(unmarked(hint)[0])
    if mentions_message(kind) and isinstance(kind, str):
        return "its annotation cannot be evaluated, so import Message outside of `if TYPE_CHECKING:`"
    if mentions_message(kind):
        return ALL_MESSAGES
    body = None if reader.body is None else without_none(unmarked(reader.body[1])[0])
    if body is not None and reader.batch and kind == element_of(body) and class_of(kind) not in _OF_QUERIES:
        return "this handler takes a batch, so write list[..] around the type of the body"
    if body is not None and element_of(kind) == body and class_of(body) not in _OF_QUERIES:
        return "this handler takes one message, so take its body without list[..]"
    return faststream_mistake(parameter.name, kind)


def _from_body(reader: ParameterReader, provider: Provider, parameter: Parameter, kind: Any, name: str) -> None:
    """Pass the body, or one of its fields, to a provider's parameter if the provider's own framework would do so.

    FastAPI passes the body to a parameter whose type cannot come from a query string. FastStream also passes the body's
    fields, by their names.
    """
    simple = class_of(kind) in _OF_QUERIES
    required = parameter.default is Parameter.empty
    if reader.body is None and required and kind is not Parameter.empty and not (simple and provider.of_fastapi):
        reader.decode_body_as(parameter.name, kind)
    if reader.body is None:
        return
    body = unmarked(reader.body[1])[0]
    if not provider.of_fastapi and parameter.name != reader.body[0] and _has_field(body, parameter.name, simple):
        getter = reader.define(f"_field_{name}", lambda value: _field(value, parameter))
        reader.fill(name, f"{getter}({BODY})")
    elif (without_none(kind) == without_none(body) and not simple) or (
        parameter.name == reader.body[0] and kind in (body, Any, Parameter.empty)
    ):
        reader.fill(name, BODY)


def _has_field(body: Any, name: str, simple: bool) -> bool:
    with suppress(Exception):  # Evaluating an annotation may raise anything.
        return name in typing.get_type_hints(body) or (simple and class_of(body) is dict)
    return simple and class_of(body) is dict


def _field(body: object, parameter: Parameter) -> object:
    name = parameter.name
    default = parameter.default
    value = body.get(name, default) if isinstance(body, Mapping) else getattr(body, name, default)
    if value is Parameter.empty:
        raise ArgumentError(f"the body has no field {name!r}, which a provider takes")
    return value
