"""Compiles a handler's signature into one call.

`compile_call` reads a signature once and generates the source of a small function. It decodes the body, finds the other
arguments and returns the handler's own coroutine. It is a plain function, so it adds no coroutine. It is generated,
because a loop over the parameters costs five times as much per message.
"""

from __future__ import annotations

import functools
import inspect
import linecache
import math
import types
import typing
from collections.abc import Awaitable, Callable, Sequence
from typing import Annotated, Any, get_args, get_origin

import msgspec

from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.codec import Codec, JsonCodec, KeyedDecoder, undecoded, without_bom
from streamfw.codec.pydantic_bodies import adapter, complaint, find, is_mark
from streamfw.codec.type_hints import parts_of, unmarked
from streamfw.component import Component
from streamfw.engine.publishing.publisher import Publisher
from streamfw.engine.publishing.sync_publisher import SyncPublisher
from streamfw.errors import ArgumentError, BuildError
from streamfw.jobs.progress import PROGRESS, Progress
from streamfw.message import Headers, Message, MessageBatch, Tombstone
from streamfw.outcome import Outcome
from streamfw.util.functions import Place, function_of
from streamfw.vocabulary.middleware import Call
from streamfw.vocabulary.parameters import (
    LAST,
    Attempt,
    Borrowed,
    DeliveryField,
    Header,
    LastAttempt,
    State,
    UnitConnection,
)

from .faststream_markers import faststream_mistake
from .injection import Injected
from .placement import parameter_mistake, plain
from .provider_arguments import with_providers
from .providers import dependency_in
from .unit_types import class_of, session_base, session_in

__all__ = ["Compiled", "compile_call", "returned"]


class Compiled(msgspec.Struct, kw_only=True):
    """A compiled handler. `call` takes a delivery or a `MessageBatch` and returns the handler's coroutine.

    - `decode`: decodes one element of a batch.
    - `states`: types of the lifespan's values, by parameter. Pass the values to `bind` before the first call.
    - `publishers`: where parameters publish, by parameter. Those in `blocking` take a `SyncPublisher`.
    - `units`, `pools`: the classes of parameters that take the transaction, or a pool of the brokers in `borrows`.
    - `arguments`: the parameters in order, without those that components fill.
    - `raw_body`: the parameter whose body is decoded where the handler runs.
    - `components`: those that fill parameters.
    - `provided`: the handler within its providers, if it has any.
    """

    call: Call
    names: dict[str, Any]
    body: Any
    decode: Callable[[Any], Any] | None = None
    states: dict[str, Any] = {}
    publishers: dict[str, tuple[str | QueueTable | Publisher[Any], Any]] = {}
    blocking: set[str] = set()
    uses_unit: bool = False
    units: dict[str, type | None] = {}
    pools: dict[str, tuple[type | None, Borrowed]] = {}
    borrows: set[str] = set()
    arguments: dict[str, str] = {}
    raw_body: str | None = None
    returns_value: bool = True
    components: list[Component] = []
    provided: Callable[..., Any] | None = None
    warnings: list[str] = []

    @property
    def takes_progress(self) -> bool:
        """Whether a parameter takes the `Progress` of a job."""
        return "_progress" in self.names

    def call_instead(self, runner: Callable[..., Awaitable[Any]]) -> None:
        """Call `runner` with the arguments instead of the handler, because it does not run in the event loop."""
        self.names["_handler"] = runner

    def bind(self, parameter: str, value: object) -> None:
        """Set the value of a parameter that is the same for every message."""
        self.names[f"_bound_{parameter}"] = value


class _CallBuilder:
    """Collects the source lines of one call while it goes through the parameters."""

    def __init__(
        self, handler: Callable[..., Any], where: str, batch: bool, place: Place, components: Sequence[Component]
    ) -> None:
        self.handler, self.where, self.batch = handler, where, batch
        self.place: Place = place
        self.injected = Injected(components)
        self.names: dict[str, Any] = {"_handler": handler, "_argument": _argument_error}
        self.names |= {"_undecoded": undecoded, "_without_bom": without_bom, "_plain": plain}
        self.names["_session"] = lambda message: message.unit.connection
        self.early: list[str] = []
        self.arguments: dict[str, str] = {}  # expressions, in the order of the parameters
        self.keyword_only: set[str] = set()
        self.body: tuple[str, Any] | None = None
        self.further_bodies: list[str] = []
        self.of_faststream: list[str] = []  # errors, but only if several parameters look like the body
        self.unfilled: list[str] = []  # errors, but only if the providers are called
        self.errors: list[BuildError] = []
        self.states: dict[str, Any] = {}
        self.publishers: dict[str, tuple[str | QueueTable | Publisher[Any], Any]] = {}
        self.blocking: set[str] = set()
        self.units: dict[str, type | None] = {}
        self.pools: dict[str, tuple[type | None, Borrowed]] = {}
        self.uses_unit = self.raw_body = self.takes_message = self.transactional = False
        self.dependent: list[tuple[inspect.Parameter, Any]] = []  # those with `Depends`
        self.provided: Callable[..., Any] | None = None
        self.warnings: list[str] = []

    def error(self, message: str) -> None:
        self.errors.append(BuildError(self.where, message))

    def parameter(self, parameter: inspect.Parameter, hint: Any, of_provider: bool = False) -> None:
        name = parameter.name
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD, parameter.POSITIONAL_ONLY):
            return self.error(f"parameter {name!r}: *args, **kwargs and positional-only parameters cannot be filled")
        if parameter.kind is parameter.KEYWORD_ONLY:
            self.keyword_only.add(name)
        if self.by_injector(parameter, hint):
            return None
        kind, markers = unmarked(hint)
        if borrowed := [one for one in markers if isinstance(one, Borrowed)]:
            self.refuse(name, kind, "injected")
            self.pools[name] = class_of(kind), Borrowed(borrowed[-1].broker, blocking=borrowed[0].blocking)
            self.arguments[name] = f"_bound_{name}"
            return None
        # A marker wins over a default with `Depends`, which may be there for FastAPI's calls of the same function.
        depends = dependency_in(hint, parameter.default) is not None
        takes_session = session_in(hint) and (self.transactional or not depends or _may_be_none(hint))
        for marker in (UnitConnection,) if takes_session else markers:
            if isinstance(marker, Header):
                kind = _constrained(kind, markers)
            if self.marked(parameter, kind, marker):
                return None
        if kind is Progress:
            self.names["_progress"], self.arguments[name] = PROGRESS.get, "_progress()"
            return None
        if kind is Message:
            self.takes_message = True
            return self.per_message(name, "_plain(message)" if self.place == "process" else "message")
        if depends:
            return self.dependent.append((parameter, hint))
        if _is_publisher(kind):
            return self.error(
                f"parameter {name!r} is an unbound publisher: say where it publishes, "
                f'{name}: Annotated[Publisher[...], "a name"]'
            )
        if of_provider:
            return None
        if hint is inspect.Parameter.empty:
            return self.error(f"parameter {name!r} has no annotation, so nobody knows how to fill it")
        if (mark := _bare_marker(hint)) is not None:
            return self.error(f"parameter {name!r}: {mark} goes beside its type, {name}: Annotated[<its type>, {mark}]")
        if self.batch and self.body is not None and _is_messages(hint) != _is_messages(self.body[1]):
            messages, self.body = (name, self.body) if _is_messages(hint) else (self.body[0], (name, hint))
            each = "_plain(one)" if self.place == "process" else "one"
            self.arguments[name] = "_body"
            self.arguments[messages] = f"[{each} for one in message.messages]"
            return None
        if (mistake := faststream_mistake(name, hint, parameter.default)) is not None:
            self.of_faststream.append(mistake)
        if self.body is not None:
            return self.further_bodies.append(name)
        self.body = (name, hint)
        self.arguments[name] = "_body"
        return None

    def by_injector(self, parameter: inspect.Parameter, hint: Any) -> bool:
        try:
            taken = self.injected.take(parameter, hint)
        except LookupError as error:
            self.error(f"parameter {parameter.name!r}: {error}")
            return True
        if taken:
            self.refuse(parameter.name, object, "injected")
        return taken

    def marked(self, parameter: inspect.Parameter, kind: Any, marker: Any) -> bool:
        name = parameter.name
        if isinstance(marker, type) and issubclass(marker, Header | DeliveryField):
            self.error(f'parameter {name!r}: {marker.__name__} needs a name, {marker.__name__}("..")')
        elif isinstance(marker, Header):
            self.header(parameter, kind, marker.name)
        elif marker is State or isinstance(marker, State):
            self.refuse(name, kind, "state")
            self.states[name] = kind
            self.arguments[name] = f"_bound_{name}"
        elif marker is LAST or marker is LastAttempt:
            self.per_message(name, "message.attempt >= _attempts")
        elif isinstance(marker, DeliveryField):
            self.field(parameter, marker.field)
        elif marker is UnitConnection or isinstance(marker, UnitConnection):
            self.units[name] = class_of(kind)
            session = session_base(class_of(kind))
            self.refuse(name, kind, session or "transaction")
            optional = type(None) in get_args(kind)
            self.uses_unit = self.uses_unit or not optional
            without = " if message.unit is not None else None" if optional else ""
            self.arguments[name] = f"({'_session(message)' if session else 'message.unit.connection'}{without})"
        elif _is_publisher(kind) and isinstance(marker, str | Publisher | QueueTable):
            self.refuse(name, get_origin(kind) or kind, "publisher")
            if issubclass(get_origin(kind) or kind, SyncPublisher):
                self.blocking.add(name)
            self.publishers[name] = (marker, next(iter(get_args(kind)), None))
            self.arguments[name] = f"_bound_{name}"
        else:
            return False
        return True

    def field(self, parameter: inspect.Parameter, field: str) -> None:
        name = parameter.name
        if parameter.default is parameter.empty:
            return self.per_message(name, f"message.{field}")
        self.names[f"_default_{name}"] = parameter.default
        return self.per_message(name, f"getattr(message, {field!r}, _default_{name})")

    def refuse(self, name: str, kind: Any, what: str) -> None:
        if (mistake := parameter_mistake(self.place, name, kind, what)) is not None:
            self.error(mistake)

    def per_message(self, name: str, expression: str) -> None:
        if self.batch:
            return self.error(f"parameter {name!r} belongs to one message, and this handler takes a batch of them")
        self.arguments[name] = expression
        return None

    def header(self, parameter: inspect.Parameter, kind: Any, header: str) -> None:
        name = parameter.name
        if self.batch:
            return self.error(f"parameter {name!r} is a header of one message, and this handler takes a batch of them")
        try:
            JsonCodec().decoder(kind)
        except TypeError:
            return self.error(f"parameter {name!r}: the text of a header cannot become {kind!r}")
        optional = parameter.default is not parameter.empty
        self.names[f"_header_{name}"] = _header_getter(header, kind, optional, parameter.default)
        self.early.append(f"        _value_{name} = _header_{name}(_headers)")
        self.arguments[name] = f"_value_{name}"
        return None


def compile_call(
    handler: Callable[..., Any],
    codec: Codec,
    where: str,
    *,
    batch: bool = False,
    place: Place = "loop",
    decoder: Callable[[Any], Callable[[Any], Any] | None] = lambda annotation: None,
    components: Sequence[Component] = (),
    attempts: int | None = None,
    needs_body: bool = True,
    answers: bool = False,
    transactional: bool = False,
    dependencies: Sequence[object] = (),
) -> Compiled:
    """Compile `handler` into a call.

    - `decoder`: the source's own decoder for an annotation. None: the codec's.
    - `place`: where the handler runs. Outside the event loop, `Compiled.call_instead` must be called afterwards.
    - `components`: may fill parameters.
    - `attempts`: the subscriber's limit, for `LastAttempt`.
    - `needs_body`: a parameter must take the body. Periodic work may do without.
    - `answers`: messages may ask for a reply, so a handler that returns nothing answers with null.

    Raises an `ExceptionGroup` with one `BuildError` per mistake in the signature.
    """

    def read() -> _CallBuilder:
        build = _CallBuilder(handler, where, batch, place, components)
        build.transactional = transactional
        build.names["_attempts"] = attempts or math.inf
        for parameter, hint in _parameters(handler, build):
            build.parameter(parameter, hint)
        return build

    build = read()
    if build.dependent or dependencies:
        was_body = needs_body and build.body is None and len(build.dependent) == 1 and not dependencies
        with_providers(build, dependencies)
        if was_body and (earlier := _depends_as_body(read(), build)) is not None:
            _decoder(earlier, codec, decoder)
            build = build if earlier.errors else earlier
    _refuse_faststream(build)
    if build.body is not None and build.further_bodies:
        *others, last = map(repr, (build.body[0], *build.further_bodies))
        build.error(
            f"parameters {', '.join(others)} and {last} {'all' if others[1:] else 'both'} look like the body: exactly "
            "one parameter is without a marker, and it takes the whole body. For fields of the body, declare them in "
            "one class (a msgspec.Struct, dataclass or pydantic model) and take that. Otherwise mark the other "
            "(Header, State, Attempt, ..), as in Annotated[Pool, State]"
        )
    if needs_body and build.body is None and not build.errors and not build.takes_message:
        build.error("no parameter takes the body: the first one without a marker does")
    decode, body = _decoder(build, codec, decoder)
    if build.errors:
        raise ExceptionGroup(f"{where} cannot be called", build.errors)
    returns_value = any(part is not type(None) for part in returned(handler))
    call = _generate(build, decode, answers=answers and not batch and not returns_value)
    return Compiled(
        call=call,
        names=build.names,
        body=body,
        decode=decode if batch else None,
        states=build.states,
        publishers=build.publishers,
        uses_unit=build.uses_unit,
        units=build.units,
        pools=build.pools,
        blocking=build.blocking,
        arguments=build.arguments,
        raw_body=build.body[0] if build.raw_body and build.body is not None else None,
        returns_value=returns_value,
        components=build.injected.components(),
        provided=build.provided,
        warnings=build.warnings,
    )


def _depends_as_body(build: _CallBuilder, tried: _CallBuilder) -> _CallBuilder | None:
    """Releases without `Depends` took such a parameter for the body, if no other could be. Keep that if its provider
    cannot be called, would leave the body unread, or is the body's own class."""
    parameter, hint = build.dependent[0]
    is_class = dependency_in(hint, parameter.default).dependency in (None, unmarked(hint)[0])
    if hint is inspect.Parameter.empty or not (tried.errors or is_class or not (tried.body or tried.takes_message)):
        return None
    build.body, build.arguments[parameter.name] = (parameter.name, hint), "_body"
    order = inspect.signature(build.handler).parameters
    build.arguments = {name: build.arguments[name] for name in order if name in build.arguments}
    why = tried.errors[0] if tried.errors else "no other parameter of the handler takes the body"
    build.warnings.append(f"parameter {parameter.name!r} takes the body, and its provider is not called: {why}")
    return build


def _refuse_faststream(build: _CallBuilder) -> None:
    """Refuse the parameters that only FastStream can fill. One that can be the body stays the body."""
    for mistake in build.unfilled:
        build.error(mistake)
    if build.further_bodies and build.of_faststream:
        for mistake in build.of_faststream:
            build.error(mistake)
        build.body, build.further_bodies = None, []


def _bare_marker(hint: Any) -> str | None:
    """Return the name of a marker that stands in the place of a type, or None."""
    if hint is Attempt:
        return "Attempt"
    for marker in (State, Header, DeliveryField, UnitConnection):
        if hint is marker or isinstance(hint, marker):
            return marker.__name__
    return None


def _constrained(kind: Any, markers: tuple[Any, ...]) -> Any:
    """Return the type with the markers that limit its values: ``Field(gt=0)``, ``msgspec.Meta(gt=0)``."""
    limits = tuple(marker for marker in markers if isinstance(marker, msgspec.Meta) or is_mark(marker))
    return Annotated[(kind, *limits)] if limits else kind


def returned(handler: Callable[..., Any]) -> tuple[Any, ...]:
    """Return the types that it may return besides outcomes, by its annotation. `Any` without one."""
    try:
        returns = typing.get_type_hints(function_of(handler), include_extras=True).get("return", Any)
    except Exception:  # reported with the parameters
        return (Any,)
    return tuple(part for part in parts_of(returns) if not (isinstance(part, type) and issubclass(part, Outcome)))


def _parameters(handler: Callable[..., Any], build: _CallBuilder) -> Sequence[tuple[inspect.Parameter, Any]]:
    try:
        hints = typing.get_type_hints(function_of(handler), include_extras=True)
    except Exception as error:  # evaluating an annotation may raise anything
        for one in inspect.signature(handler).parameters.values():
            if (mistake := faststream_mistake(one.name, one.annotation, one.default)) is not None:
                build.error(mistake)
        if not build.errors:  # some of FastStream's own annotations cannot be evaluated here
            build.error(f"its annotations cannot be evaluated: {error!r}; are the names importable in its module?")
        return ()
    given = handler.keywords if isinstance(handler, functools.partial) else {}
    parameters = inspect.signature(handler).parameters.values()
    return [(p, hints.get(p.name, p.annotation)) for p in parameters if p.name not in given]


def _decoder(build: _CallBuilder, codec: Codec, own: Callable[[Any], Any]) -> tuple[Callable[[Any], Any] | None, Any]:
    if build.body is None:
        return None, None
    name, hint = build.body
    if build.batch:
        if get_origin(hint) not in (list, Sequence):
            hint_at = "; list[Message] has keys and headers" if hint in (Message, MessageBatch) else ""
            build.error(f"parameter {name!r} takes a batch, so it is a list[...], not {hint!r}{hint_at}")
            return None, None
        hint = get_args(hint)[0]
        if hint is Message:
            return None, Message
    try:
        given = own(hint)
        build.raw_body = given is None and not build.batch and build.place == "process"
        # bytes are the unchanged body, also if there may be none.
        plain = bytes if _may_be_none(hint) and set(get_args(hint)) == {bytes, type(None)} else hint
        decode = given or codec.decoder(plain)
        build.raw_body &= not isinstance(decode, KeyedDecoder)  # a child process gets no key
        return (_or_none(decode) if _may_be_none(hint) else decode), hint
    except Exception as error:  # TypeError of msgspec, or any error of a custom codec
        undecodable = f"parameter {name!r}: a body cannot be decoded as {hint!r}: {error}"
        build.error(faststream_mistake(name, hint) or undecodable)
        return None, None


def _may_be_none(hint: Any) -> bool:
    hint, _ = unmarked(hint)
    return type(None) in get_args(hint) and get_origin(hint) in (typing.Union, types.UnionType)


def _or_none(decode: Callable[[Any], Any]) -> Callable[[Any], Any]:
    if isinstance(decode, KeyedDecoder):
        return KeyedDecoder(lambda body, key: None if isinstance(body, Tombstone) else decode(body, key))
    return lambda body: None if isinstance(body, Tombstone) else decode(body)


def _generate(build: _CallBuilder, decode: Callable[[Any], Any] | None, answers: bool) -> Call:
    """Generate the call. `answers`: messages may ask for a reply. Then set `_answer` in the names before the first
    call."""
    lines = ["def call(message):"]
    if build.batch:
        values = "message.values"
        if decode is None and build.place == "process":  # messages themselves
            values = f"[_plain(one) for one in {values}]"
        build.arguments = {n: values if e == "_body" else e for n, e in build.arguments.items()}
    elif build.raw_body:
        lines.append("    _body = message.body")
    elif decode is not None:
        build.names["_decode"] = decode
        key = ", message.key" if isinstance(decode, KeyedDecoder) else ""
        lines += ["    try:", f"        _body = _decode(message.body{key})"]
        lines += ["    except Exception as first:", "        try:"]
        lines += [f"            _body = _without_bom(first, _decode, message.body{key})"]
        lines += ["        except Exception as error:", "            raise _undecoded(error, message.body) from error"]
    if build.early:  # a try costs nothing unless it raises
        build.names["_Headers"] = Headers
        lines += ["    try:", "        _headers = message.raw_headers"]
        lines += ["        if type(_headers) is not _Headers:", "            _headers = message.headers"]
        lines += build.early
        lines += ["    except Exception as error:", "        raise _argument(error) from error"]
    if build.injected:
        build.names["_inject"] = build.injected.compose()
        filled = [f"{n}={e}" for n, e in build.arguments.items()]
        running = f"_inject(message, _handler, dict({', '.join(filled)}))"
    else:
        # By position if possible, because keywords cost a fifth more. Every parameter is filled.
        filled = [f"{n}={e}" if n in build.keyword_only or build.provided else e for n, e in build.arguments.items()]
        running = f"_handler({', '.join(filled)})"
    if answers:
        lines += ["    if message.may_ask:", f"        return _answer(message, {running})"]
    lines.append(f"    return {running}")
    source = "\n".join(lines) + "\n"
    filename = f"<call of {build.where}>"
    linecache.cache[filename] = (len(source), None, source.splitlines(True), filename)  # for readable tracebacks
    exec(compile(source, filename, "exec"), build.names)
    call: Call = build.names["call"]
    return call


def _argument_error(error: Exception) -> ArgumentError:
    return error if isinstance(error, ArgumentError) else ArgumentError(str(error)[:1024])


def _header_getter(name: str, kind: Any, optional: bool, default: Any) -> Callable[[Headers], Any]:
    convert: Callable[[Headers], Any] | None = None
    kinds = {one for one in get_args(kind) or (kind,) if one is not type(None)}
    if kinds == {bytes}:
        convert = lambda headers: headers.raw(name)  # noqa: E731
    elif kinds != {str}:
        convert = _by_pydantic(name, kind) or (
            lambda headers: msgspec.convert(_text(headers, name), kind, strict=False)
        )

    def get(headers: Headers) -> Any:
        found = None
        for key, value in headers.pairs:  # written out, because `Headers.raw` and `[]` cost three times as much
            if key == name:
                found = value  # the last one counts; a reversed loop would create an iterator
        if found is None:
            if optional:
                return default
            raise ArgumentError(f"header {name!r} is missing")
        try:
            return found.decode() if convert is None else convert(headers)
        except UnicodeDecodeError:
            raise ArgumentError(f"header {name!r} is not UTF-8: {found[:40]!r}; annotate it as bytes") from None
        except msgspec.ValidationError as error:
            raise ArgumentError(f"header {name!r}: {error}") from None

    return get


def _text(headers: Headers, name: str) -> str:
    """Return the header's text. Raises `UnicodeDecodeError`."""
    return (headers.raw(name) or b"").decode()


def _by_pydantic(name: str, kind: Any) -> Callable[[Headers], Any] | None:
    if find(kind) is None:
        return None
    validate = adapter(kind).validate_strings

    def convert(headers: Headers) -> Any:
        text = _text(headers, name)
        try:
            return validate(text)
        except ValueError as error:
            raise ArgumentError(f"header {name!r}: {complaint(error)}") from None

    return convert


def _is_messages(hint: Any) -> bool:
    return get_origin(hint) in (list, Sequence) and get_args(hint) == (Message,)


def _is_publisher(kind: Any) -> bool:
    kind = get_origin(kind) or kind
    return isinstance(kind, type) and issubclass(kind, Publisher | SyncPublisher)
