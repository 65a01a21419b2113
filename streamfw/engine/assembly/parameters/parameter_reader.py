"""Decides, by its annotation and its markers, where each parameter of a handler gets its value."""

from __future__ import annotations

import functools
import math
import types
import typing
from collections.abc import Callable, Sequence
from inspect import Parameter
from typing import Any, Final, get_args, get_origin

from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.codec import JsonCodec
from streamfw.codec.type_hints import unmarked
from streamfw.component import Component
from streamfw.engine.assembly.placement import parameter_mistake, plain
from streamfw.engine.publishing.publisher import Publisher
from streamfw.engine.publishing.sync_publisher import SyncPublisher
from streamfw.errors import BuildError
from streamfw.jobs.progress import PROGRESS, Progress
from streamfw.message import Message
from streamfw.orm.base import Orm
from streamfw.util.functions import Place, function_of
from streamfw.util.signatures import hints_of, signature_of, undefined_in
from streamfw.vocabulary.cases import IN_SWITCHES
from streamfw.vocabulary.declaration import ATTRIBUTE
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
from streamfw.vocabulary.template import fits_value, value_as

from .driver_types import driver_mistake
from .faststream_markers import faststream_mistake
from .header_values import constrained, header_getter
from .injection import Injected
from .providers import dependency_in
from .unit_types import class_of, session_base, session_in
from .whole_messages import element_of, is_message, is_messages

BODY: Final = "_body"
"""The variable of the generated call that has the decoded body."""
ALL_MESSAGES: Final = "take list[Message], whose elements have the headers, key and attempt of each message"
_TO_PUBLISH: Final = {
    "loop": 'take Annotated[Publisher[T], "a name"]',
    "thread": 'take Annotated[SyncPublisher[T], "a name"]',
    "process": 'return the payload, and give the subscriber publishes="a name"',
}


class ParameterReader:
    """Reads the parameters of one handler, and notes the source code of each argument for the generated call.

    - `arguments`: that source code by parameter, in order. It may use ``message`` and the global variables in `names`.
    - `headers`: local variables of the call, each with the name of the function that reads its value from the headers.
    - `body`: the name and annotation of the parameter that takes the body. `further_bodies` are other parameters
      without a marker, which is a mistake.
    - `foreign`: the errors from `foreign_mistake`. They are reported only if there are `further_bodies`. If just one
      parameter has no marker, it takes the body, and a codec may be able to decode the body into its type.
    - `dependent`: the parameters with ``Depends``, with their annotations. They have no argument yet.

    The attributes that are copied into `Compiled` are described there.
    """

    def __init__(
        self,
        handler: Callable[..., Any],
        where: str,
        *,
        batch: bool,
        place: Place,
        transactional: bool,
        attempts: int | None,
        components: Sequence[Component],
        placeholders: Sequence[str] = (),
    ) -> None:
        self.handler = handler
        self.where = where
        self.batch = batch
        self.place: Place = place
        self.transactional = transactional
        self.joins_sessions = any(isinstance(one, Orm) and one._joins for one in components)
        self.injected = Injected(components)
        self.names: dict[str, Any] = {
            "_handler": handler,
            "_plain": plain,
            "_session": lambda message: message.unit.connection,
            "_attempts": attempts or math.inf,
        }
        self.arguments: dict[str, str] = {}
        self.keyword_only: set[str] = set()
        self.headers: dict[str, str] = {}
        self.body: tuple[str, Any] | None = None
        self.further_bodies: list[str] = []
        self.foreign: list[str] = []
        self.takes_message = False
        self.dependent: list[tuple[Parameter, Any]] = []
        self.states: dict[str, Any] = {}
        self.publishers: dict[str, tuple[str | QueueTable | Publisher[Any], Any]] = {}
        self.blocking: set[str] = set()
        self.fields: dict[str, str] = {}
        self.units: dict[str, type | None] = {}
        self.uses_unit = False
        self.pools: dict[str, tuple[type | None, Borrowed]] = {}
        self._placeholders = placeholders
        self.template_values: list[tuple[str, object]] = []
        self.errors: list[BuildError] = []
        self.warnings: list[str] = []
        for parameter, hint in self._parameters():
            self._read_own(parameter, hint)

    def error(self, message: str) -> None:
        """Note a mistake in the signature."""
        self.errors.append(BuildError(self.where, message))

    def warn(self, text: str) -> None:
        """Note a likely mistake that does not keep the handler from running."""
        self.warnings.append(text)

    def define(self, name: str, value: object) -> str:
        """Give the generated call a global variable, and return its name."""
        self.names[name] = value
        return name

    def fill(self, name: str, source: str) -> None:
        """Pass the value of the Python expression `source` for the parameter `name`."""
        self.arguments[name] = source

    def fill_messages(self, name: str) -> None:
        """Pass a list of the batch's messages, or of the only message, for the parameter `name`."""
        self.takes_message = True
        each = "_plain(one)" if self.place == "process" else "one"
        self.fill(name, f"[{each} for one in {'message.messages' if self.batch else '[message]'}]")

    def decode_body_as(self, name: str, hint: Any) -> None:
        """Let the annotation of the parameter `name` decide how the body is decoded."""
        self.body = (name, hint)

    def give_body_to(self, name: str, hint: Any) -> None:
        """Pass the body to a parameter of the handler that was read earlier and has no argument yet."""
        self.decode_body_as(name, hint)
        self.fill(name, BODY)
        order = signature_of(self.handler).parameters
        self.arguments = {one: self.arguments[one] for one in order if one in self.arguments}

    def refuse_further_bodies(self) -> None:
        """Report it if several parameters have no marker, so that each of them looks like the body."""
        if self.body is None or not self.further_bodies:
            return
        if self.foreign:
            for mistake in self.foreign:
                self.error(mistake)
            # The body's parameter may be among those just reported. It must not be reported again as undecodable.
            self.body = None
            return
        *others, last = map(repr, (self.body[0], *self.further_bodies))
        self.error(
            f"parameters {', '.join(others)} and {last} {'all' if others[1:] else 'both'} look like the body: exactly "
            "one parameter is without a marker, and it takes the whole body. For fields of the body, declare them in "
            "one class (a msgspec.Struct, dataclass or pydantic model) and take that. Otherwise mark the other "
            "(Header, State, Attempt, ..), as in Annotated[Pool, State]"
        )

    def foreign_mistake(self, name: str, hint: Any, default: object = None) -> str | None:
        """Return the error for a parameter that asks for an exception, the app or another library's object."""
        kind = class_of(unmarked(hint)[0])
        if kind in (Exception, BaseException):
            advice = 'for the error of a dead letter, take Annotated[str, Header("streamfw-error")]'
            return f"parameter {name!r}: nothing fills an exception: {advice}"
        if _is_app(kind):
            return f"parameter {name!r}: nothing fills an App: to publish, {_TO_PUBLISH[self.place]}"
        return faststream_mistake(name, hint, default) or driver_mistake(name, hint, self.transactional, self.place)

    def read_marked(self, parameter: Parameter, hint: Any) -> bool:
        """Read a parameter of the handler or of a provider. Return False if nothing says where its value comes from."""
        name = parameter.name
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD, parameter.POSITIONAL_ONLY):
            why = f"parameter {name!r}: *args, **kwargs and positional-only parameters cannot be filled"
            if parameter.kind is parameter.VAR_POSITIONAL:
                why += "; if this is the function of a decorator, put @functools.wraps(the handler) above it"
            self.error(why)
            return True
        if parameter.kind is parameter.KEYWORD_ONLY:
            self.keyword_only.add(name)
        # A marker wins over a default with `Depends`, which may be there for FastAPI's calls of the same function.
        readers = self._by_component, self._by_markers, self._by_type, self._by_placeholder
        return any(read(parameter, hint) for read in readers)

    def _parameters(self) -> list[tuple[Parameter, Any]]:
        """Return the parameters with their evaluated annotations, except those that a `functools.partial` fills."""
        given = self.handler.keywords if isinstance(self.handler, functools.partial) else {}
        try:
            hints = hints_of(function_of(self.handler))
            parameters = [one for one in signature_of(self.handler).parameters.values() if one.name not in given]
            for parameter in parameters:
                self._require_type(parameter, hints.get(parameter.name))
        except Exception as error:  # Evaluating an annotation may raise anything.
            # Some of FastStream's own annotations cannot be evaluated here, and those have a more helpful error.
            for one in signature_of(self.handler).parameters.values():
                if (mistake := faststream_mistake(one.name, one.annotation, one.default)) is not None:
                    self.error(mistake)
            if not self.errors:
                self.error(
                    f"its annotations cannot be evaluated: {error!r}; are the names importable in its module? "
                    "Import them outside of `if TYPE_CHECKING:`"
                )
            return []
        return [(parameter, hints.get(parameter.name, parameter.annotation)) for parameter in parameters]

    def _require_type(self, parameter: Parameter, hint: object) -> None:
        """Raise `NameError` if an annotation has an undefined name, unless a provider supplies the value anyway."""
        function = function_of(self.handler)
        undefined = undefined_in(hint, function)
        if undefined is None:
            return
        # The type might be that of a session. The transaction supplies that, and not the provider in the default.
        marker = dependency_in(hint, None if self.transactional else parameter.default)
        if marker is None or marker.dependency is None or undefined_in(marker.dependency, function):
            raise NameError(f"name {undefined!r} is not defined")

    def _read_own(self, parameter: Parameter, hint: Any) -> None:
        """Read a parameter of the handler itself. Without a marker, it takes the body."""
        if self.read_marked(parameter, hint):
            return
        name = parameter.name
        if hint is Parameter.empty:
            remedy = "annotate it with the type of the body, such as a class or dict"
            if name == "self":
                remedy = (
                    f"{_with_an_instance(self.handler)}, or a function without `self`. "
                    "`message: Message` has the facts of a delivery"
                )
            self.error(f"parameter {name!r} has no annotation, so nobody knows how to fill it: {remedy}")
        elif (mark := _bare_marker(hint)) is not None:
            self.error(f"parameter {name!r}: {mark} goes beside its type, {name}: Annotated[<its type>, {mark}]")
        elif self.body is not None and is_messages(hint) != is_messages(self.body[1]):
            # A handler may take both the decoded bodies and the messages, in either order.
            messages = name
            if not is_messages(hint):
                messages = self.body[0]
                self.decode_body_as(name, hint)
                self.fill(name, BODY)
            self.fill_messages(messages)
        else:
            if (mistake := self.foreign_mistake(name, hint, parameter.default)) is not None:
                self.foreign.append(mistake)
            if self.body is None:
                self.decode_body_as(name, hint)
                self.fill(name, BODY)
            else:
                self.further_bodies.append(name)

    def _by_component(self, parameter: Parameter, hint: Any) -> bool:
        try:
            taken = self.injected.take(parameter, hint)
        except LookupError as error:
            self.error(f"parameter {parameter.name!r}: {error}")
            return True
        if taken:
            self._check_place(parameter.name, object, "injected")
        return taken

    def _by_markers(self, parameter: Parameter, hint: Any) -> bool:
        name = parameter.name
        kind, markers = unmarked(hint)
        if borrowed := [one for one in markers if isinstance(one, Borrowed)]:
            self._check_place(name, kind, "injected")
            self.pools[name] = class_of(kind), Borrowed(borrowed[-1].broker, blocking=borrowed[0].blocking)
            self.fill(name, f"_bound_{name}")
            return True
        depends = dependency_in(hint, parameter.default) is not None
        if session_in(hint) and (self.transactional or not depends or may_be_none(hint)):
            self._transaction(name, kind)
            return True
        for marker in markers:
            if isinstance(marker, Header):
                kind = constrained(kind, markers)
            if self._by_marker(parameter, kind, marker):
                return True
        return False

    def _by_marker(self, parameter: Parameter, kind: Any, marker: Any) -> bool:
        name = parameter.name
        if isinstance(marker, type) and issubclass(marker, Header | DeliveryField):
            self.error(f'parameter {name!r}: {marker.__name__} needs a name, {marker.__name__}("..")')
        elif isinstance(marker, Header):
            self._header(parameter, kind, marker.name)
        elif marker is State or isinstance(marker, State):
            self._check_place(name, kind, "state")
            self.states[name] = kind
            self.fill(name, f"_bound_{name}")
        elif marker is LAST or marker is LastAttempt:
            self._per_message(name, "message.attempt >= _attempts")
        elif isinstance(marker, DeliveryField):
            self._delivery_field(parameter, marker.field)
        elif marker is UnitConnection or isinstance(marker, UnitConnection):
            self._transaction(name, kind)
        elif _is_publisher(kind) and isinstance(marker, str | Publisher | QueueTable):
            self._check_place(name, get_origin(kind) or kind, "publisher")
            if issubclass(get_origin(kind) or kind, SyncPublisher):
                self.blocking.add(name)
            self.publishers[name] = (marker, next(iter(get_args(kind)), None))
            self.fill(name, f"_bound_{name}")
        else:
            return False
        return True

    def _by_type(self, parameter: Parameter, hint: Any) -> bool:
        name = parameter.name
        kind = unmarked(hint)[0]
        depends = dependency_in(hint, parameter.default) is not None
        if kind is Progress:
            self.define("_progress", PROGRESS.get)
            self.fill(name, "_progress()")
        elif kind is Message or (is_message(kind) and not self.batch and not depends):
            self.takes_message = True
            self._per_message(name, "_plain(message)" if self.place == "process" else "message")
        elif depends:
            self.dependent.append((parameter, hint))
        elif fields := [one for one in unmarked(element_of(hint))[1] if isinstance(one, DeliveryField)]:
            self._field_of_each(parameter, fields[-1])
        elif _is_publisher(kind):
            self.error(
                f"parameter {name!r} is an unbound publisher: say where it publishes, "
                f'{getattr(name, "written", name)}: Annotated[Publisher[...], "a name"]'
            )
        else:
            return False
        return True

    def _by_placeholder(self, parameter: Parameter, hint: object) -> bool:
        name = parameter.name
        placeholder = getattr(name, "written", name)
        if placeholder not in self._placeholders:
            return False
        kind = str if hint is Parameter.empty else hint
        if not fits_value(kind):
            self.error(f"parameter {name!r} gets the value of {{{placeholder}}}: take str, int or UUID, or rename it")
        self.template_values.append((placeholder, kind))
        getter = self.define(f"_template_{name}", functools.partial(value_as, placeholder, kind))
        self.fill(name, f"{getter}()")
        return True

    def _transaction(self, name: str, kind: Any) -> None:
        self.units[name] = class_of(kind)
        session = session_base(class_of(kind))
        self._check_place(name, kind, session or "transaction")
        source = "_session(message)" if session else "message.unit.connection"
        if type(None) in get_args(kind):
            source += " if message.unit is not None else None"
        else:
            self.uses_unit = True
        self.fill(name, f"({source})")

    def _delivery_field(self, parameter: Parameter, field: str) -> None:
        advice = f"for the {field} of each message, write list[..] around the annotation, as in list[Offset]"
        if parameter.default is parameter.empty:
            self.fields[parameter.name] = field
            self._per_message(parameter.name, f"message.{field}", advice)
        else:
            default = self.define(f"_default_{parameter.name}", parameter.default)
            self._per_message(parameter.name, f"getattr(message, {field!r}, {default})", advice)

    def _field_of_each(self, parameter: Parameter, marker: DeliveryField) -> None:
        """Pass a list with one field of each message. On a broker without that field, pass the default."""
        messages = "message.messages" if self.batch else "[message]"
        value = "one.attempt >= _attempts" if marker is LAST else f"one.{marker.field}"
        source = f"[{value} for one in {messages}]"
        if parameter.default is parameter.empty:
            self.fields[parameter.name] = marker.field
        else:
            default = self.define(f"_default_{parameter.name}", parameter.default)
            source = f"({source} if all(hasattr(one, {marker.field!r}) for one in {messages}) else {default})"
        self.fill(parameter.name, source)

    def _header(self, parameter: Parameter, kind: Any, header: str) -> None:
        name = parameter.name
        if self.batch:
            self.error(
                f"parameter {name!r} is a header of one message, and this handler takes a batch of them: {ALL_MESSAGES}"
            )
            return
        try:
            JsonCodec().decoder(kind)
        except TypeError:
            self.error(f"parameter {name!r}: the text of a header cannot become {kind!r}")
            return
        getter = header_getter(header, kind, parameter.default is not parameter.empty, parameter.default)
        self.headers[f"_value_{name}"] = self.define(f"_header_{name}", getter)
        self.fill(name, f"_value_{name}")

    def _per_message(self, name: str, source: str, advice: str = ALL_MESSAGES) -> None:
        if self.batch:
            self.error(f"parameter {name!r} belongs to one message, and this handler takes a batch of them: {advice}")
        else:
            self.fill(name, source)

    def _check_place(self, name: str, kind: Any, what: str) -> None:
        """Report a parameter whose value cannot reach the event loop, thread or process in which the handler runs."""
        if (mistake := parameter_mistake(self.place, name, kind, what)) is not None:
            self.error(mistake)


def may_be_none(hint: Any) -> bool:
    """Return whether an annotation is a union with None."""
    hint, _ = unmarked(hint)
    return type(None) in get_args(hint) and get_origin(hint) in (typing.Union, types.UnionType)


def _bare_marker(hint: Any) -> str | None:
    """Return the name of a marker that stands in the place of a type, or None."""
    if hint is Attempt:
        return "Attempt"
    for marker in (State, Header, DeliveryField, UnitConnection):
        if hint is marker or isinstance(hint, marker):
            return marker.__name__
    return None


def _is_app(kind: type | None) -> bool:
    """The names decide, because the app's module imports this one."""
    bases = () if kind is None else kind.__mro__
    return any(base.__name__ in ("App", "SyncApp") and base.__module__.startswith("streamfw.") for base in bases)


def _is_publisher(kind: Any) -> bool:
    kind = get_origin(kind) or kind
    return isinstance(kind, type) and issubclass(kind, Publisher | SyncPublisher)


def _with_an_instance(method: Callable[..., object]) -> str:
    """Return how to use a method that was given without its instance. Only `subscriber` can mark it in its class."""
    if method in IN_SWITCHES:
        return 'remove its decorator, and mark the method of an instance, as in orders.case("paid")(Shop().ship)'
    if hasattr(method, ATTRIBUTE):
        return "give the app the method of an instance, as in App(Shop().ship)"
    return (
        'in its place, use the method of an instance, as in router.subscriber("orders")(Shop().ship), '
        "otherwise=Shop().ship or on_dead_letter=Shop().ship"
    )
