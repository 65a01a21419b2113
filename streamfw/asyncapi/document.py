"""Creates the AsyncAPI document of an app: a channel per name, and an operation per subscriber and publisher.

AsyncAPI's official parser cannot read a document with a field named ``$ref``.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Annotated, Any, Final, Literal, get_args, get_origin

import msgspec

from streamfw.app import App
from streamfw.codec import Codec
from streamfw.codec.type_hints import parts_of, without_none
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.debezium import DebeziumEnvelope
from streamfw.engine.assembly.built import BuiltSubscriber
from streamfw.engine.assembly.calls.signature import returned
from streamfw.engine.assembly.compiled import Compiled, Handler
from streamfw.message import CORRELATION_ID, REPLY_TO, Message
from streamfw.outbox.relay import Relay
from streamfw.util.functions import function_of
from streamfw.util.signatures import hints_of, signature_of
from streamfw.vocabulary.cases import OTHERWISE
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.parameters import Header
from streamfw.vocabulary.template import placeholders_in

from . import bindings
from .schemas import BINARY, Json, Schemas, free_key

_JSON: Final = "application/json"
_CORRELATED: Final = {"correlationId": {"location": f"$message.header#/{CORRELATION_ID}"}}
_EVENT: Final = {"type": "object", "properties": {"op": {"enum": list("cudrt")}}, "required": ["op", "source"]}
_DEBEZIUM: Final = {
    "description": "An event of Debezium, with or without its schema.",
    "anyOf": [_EVENT, {"type": "object", "properties": {"payload": _EVENT}, "required": ["payload"]}],
}


def document_of(app: App, version: str = "1.0.0") -> Json:
    """Return the AsyncAPI 3 document of an app, as values of JSON. `version` is that of the app's interface.

    Builds the app, and connects to nothing. The order of the declarations has no effect. Raises the errors of
    `App.build`.

    Facts for which AsyncAPI has no field are in extensions:

    - ``x-streamfw-pattern`` replaces the address of a Kafka pattern, and ``x-streamfw-name`` has a name that contains
      one of ``{}?#``.
    - ``x-streamfw-group``, ``x-streamfw-ordered-by`` and ``x-streamfw-dead-letter`` are the subscriber's options.
    - ``x-streamfw-case`` names a case of a switch, and says where messages have their type. Each case is an operation.
    - ``x-streamfw-batch`` marks a batch handler. The schema is that of one message.
    - ``x-streamfw-source`` describes a source object, such as ``Wal`` or ``QueueTable``.
    - ``x-streamfw-queue`` and ``x-streamfw-routes`` are a RabbitMQ queue and its bindings.
    - ``x-streamfw-timezone`` says that a time must or must not have a time zone.
    - ``x-streamfw-decoded`` is the handler's type under ``DebeziumEnvelope``. The payload is Debezium's event.

    Classes of one name are numbered: ``Order``, ``Order_2``. A handler that takes `bytes` or only a `Message` has a
    binary payload. Another codec gives its content type, and the same schema as JSON. A class that only the codec knows
    allows any value, with a warning.
    """
    document = _Writer(app).document(version)
    plain: Json = msgspec.json.decode(msgspec.json.encode(document))  # shares no part, and has no tuples or enums
    return plain


class _Writer:
    def __init__(self, app: App) -> None:
        self._app = app
        self._built = app.build()
        own = [one for one in self._built.declared() if not any(isinstance(m, Relay) for m in one.using.middleware)]
        self._subscribers = sorted(own, key=lambda one: (one.broker, one.subscription.name, one.subscription.group))
        self._servers: dict[str, str] = {}
        for name in sorted(self._built.brokers):
            self._servers[name] = free_key(name, self._servers.values())
        self._schemas = Schemas()
        self._channels: dict[str, Json] = {}
        self._channel_keys: dict[tuple[str, str, str | None], str] = {}
        self._operations: dict[str, Json] = {}

    def document(self, version: str) -> Json:
        for one in self._subscribers:
            # No other service publishes firings, or this group's letters.
            if one.declaration.schedule is None and one.declaration.letters_of is None:
                for handler in _sorted_handlers(one):
                    self._receive(one, *handler)
        for (broker, name), kinds in sorted(self._published().items()):
            self._send(broker, name, kinds)
        return {
            "asyncapi": "3.0.0",
            "info": {"title": self._app.settings.name, "version": version},
            "defaultContentType": _JSON,
            "servers": {key: bindings.server_of(self._built.brokers[name]) for name, key in self._servers.items()},
            "channels": self._channels,
            "operations": self._operations,
            "components": {"schemas": dict(sorted(self._schemas.definitions.items()))},
        }

    # -- operations

    def _receive(self, one: BuiltSubscriber, d: Declaration, compiled: Compiled) -> None:
        subscription = one.subscription
        source = bindings.source_of(one)
        channel = self._channel(one.broker, subscription.name, getattr(source, "pattern", None))
        undecoded = Any if _is_row(source) else bytes  # a handler with only a `Message` takes every body
        body = undecoded if compiled.body in (None, Message) else compiled.body
        codec = None if _is_row(source) else d.codec or self._codec(one.broker)
        message = self._message(body, codec, d.where, sent=False)
        if headers := [*_headers(d.handler), *_header_of_case(d)]:
            message["headers"] = {
                "type": "object",
                "properties": {name: self._header(kind, d.where) for name, kind, _ in headers},
                "required": sorted({name for name, _, required in headers if required}),
            }
        handler = d.handler_name.rpartition("<locals>.")[2]
        replies = self._replies(d)
        facts = {
            "description": inspect.cleandoc(function_of(d.handler).__doc__ or ""),
            "reply": replies and self._reply(one.broker, handler, replies, d.where),
            "x-streamfw-group": None if is_broadcast(subscription.name) else subscription.group,
            "x-streamfw-case": d.switch and d.case and {"by": d.switch.chosen_by, "name": d.case.name},
            "x-streamfw-batch": d.batch and d.batch.size,
            "x-streamfw-ordered-by": d.ordered_by,
            "x-streamfw-dead-letter": subscription.listed_at,
        }
        self._operations[free_key(handler, self._operations)] = {
            "action": "receive",
            **self._on(channel, [message | _CORRELATED if replies else message]),
            **{name: value for name, value in facts.items() if value},
            **bindings.receiving(self._built.brokers[one.broker], one),
        }

    def _replies(self, d: Declaration) -> Sequence[object]:
        """Return the types of a subscriber's replies. Nothing if it cannot reply, or does not say with what."""
        kinds = returned(d.handler)
        allowed = self._built.brokers[d.broker].capabilities.replies if d.replies_to is None else d.replies_to
        return kinds if allowed and d.batch is None and any(kind not in (Any, type(None)) for kind in kinds) else ()

    def _reply(self, broker: str, of: str, kinds: Sequence[object], where: str) -> Json:
        key = free_key(f"{of}.reply", self._channels)
        self._channels[key] = {"address": None, "servers": [self._server(broker)], "messages": {}}
        messages = [self._message(kind, self._codec(broker), where, sent=True) | _CORRELATED for kind in kinds]
        return {"address": {"location": f"$message.header#/{REPLY_TO}"}, **self._on(key, messages)}

    def _published(self) -> dict[tuple[str, str], list[object]]:
        """Return the types that the app publishes, by broker and name."""
        found: defaultdict[tuple[str, str], list[object]] = defaultdict(list)
        handlers = [(one, *handler) for one in self._subscribers for handler in _sorted_handlers(one)]
        for one, d, compiled in handlers:
            for target, kind in compiled.publishers.values():
                found[one.place_of(target)] += parts_of(kind or _type_of(target) or Any)
            if (publishes := d.publishes) is not None:
                kinds = [kind for kind in returned(d.handler) if kind is not type(None)]
                found[one.place_of(publishes)] += parts_of(_type_of(publishes) or Any) if kinds == [Any] else kinds
        for publisher in sorted(self._built.publishers, key=lambda one: repr(_type_of(one))):
            found[self._built.place_of(publisher)] += parts_of(kind) if (kind := _type_of(publisher)) else ()
        return {place: kinds or [Any] for place, kinds in found.items()}

    def _send(self, broker: str, name: str, kinds: Sequence[object]) -> None:
        channel = self._channel(broker, name)
        where = f"the publisher of {name!r}"
        routes = self._built.publish_paths[broker].routes
        codec = None if routes and _is_row(routes.table_of(name)) else self._codec(broker)
        operation = {"action": "send", **self._on(channel, [self._message(k, codec, where, sent=True) for k in kinds])}
        if any(one.requests for one in self._built.publishers if self._built.place_of(one) == (broker, name)):
            operation["reply"] = self._reply(broker, channel, [Any], where)  # each request names the type
        operation |= bindings.sending(self._built.brokers[broker])
        self._operations[free_key(f"send.{channel}", self._operations)] = operation

    # -- channels and messages

    def _codec(self, broker: str) -> Codec:
        return self._built.publish_paths[broker].codec

    def _server(self, broker: str) -> Json:
        return {"$ref": f"#/servers/{self._servers[broker]}"}

    def _channel(self, broker: str, name: str, pattern: str | None = None) -> str:
        """Return the key of a channel, which is added at its first use."""
        if (key := self._channel_keys.get((broker, name, pattern))) is not None:
            return key
        key = free_key(name if broker == "default" else f"{broker}.{name}", self._channels)
        self._channel_keys[broker, name, pattern] = key
        channel: Json = {"address": name, "servers": [self._server(broker)]}
        if pattern is not None:
            channel |= {"address": None, "x-streamfw-pattern": pattern}
        elif any(one.is_model and (one.broker, one.subscription.name) == (broker, name) for one in self._subscribers):
            channel["parameters"] = {placeholder: {} for placeholder in placeholders_in(name)}
        elif set(name) & set("{}?#"):  # in an address, these mean a parameter, a query and a fragment
            channel |= {"address": None, "x-streamfw-name": name}
        there = [one for one in self._subscribers if one.broker == broker]
        is_one_name = pattern is None and "parameters" not in channel
        if is_one_name and (found := bindings.channel_bindings(self._built.brokers[broker], name, there)):
            channel["bindings"] = found
        self._channels[key] = channel | {"messages": {}}
        return key

    def _message(self, kind: object, codec: Codec | None, where: str, *, sent: bool) -> Json:
        """Return the message for a type. Rows have no codec."""
        payload = self._schemas.of(kind, where, sent=sent)
        if isinstance(codec, DebeziumEnvelope) and not sent and payload != BINARY:
            return {"contentType": _JSON, "payload": _DEBEZIUM, "x-streamfw-decoded": payload}
        default = "application/octet-stream" if payload == BINARY else _JSON
        return {"contentType": (codec and codec.content_type) or default, "payload": payload}

    def _header(self, kind: object, where: str) -> Json:
        """Return the schema of a header. It is never null, and bytes take any text."""
        bare, *markers = get_args(kind)
        schema = self._schemas.of(Annotated[(without_none(bare), *markers)], where, sent=False)
        return {"type": "string"} if schema == BINARY else schema

    def _on(self, channel: str, messages: Sequence[Json]) -> Json:
        """Add messages to a channel, unless it has them. Return the references for an operation."""
        known: dict[str, Json] = self._channels[channel]["messages"]
        keys: dict[str, None] = {}
        for message in messages:
            name = message["payload"].get("$ref", "message").rpartition("/")[2]
            key = next((key for key, other in known.items() if other == message), None) or free_key(name, known)
            known[key] = message
            keys[key] = None
        return {
            "channel": {"$ref": f"#/channels/{channel}"},
            "messages": [{"$ref": f"#/channels/{channel}/messages/{key}"} for key in keys],
        }


def _type_of(publisher: object) -> object:
    """Return ``T`` of a ``Publisher[T](..)``, or None."""
    return next(iter(get_args(getattr(publisher, "__orig_class__", None))), None)


def _is_row(source: object) -> bool:
    """Return whether the messages of a source are rows of a table, or their changes."""
    return hasattr(source, "table") and getattr(source, "payload", None) is None


def _sorted_handlers(one: BuiltSubscriber) -> list[Handler]:
    return sorted(one.handlers, key=lambda handler: handler.declaration.where)


def _header_of_case(d: Declaration) -> Iterator[tuple[str, object, bool]]:
    """Yield the header that chooses a case, as `_headers` does."""
    if d.switch and d.case and isinstance(d.switch.by, Header) and d.case.value not in (None, OTHERWISE):
        literal: Any = Literal
        yield d.switch.by.name, Annotated[(literal[d.case.value], d.switch.by)], True


def _headers(handler: Callable[..., object]) -> Iterator[tuple[str, object, bool]]:
    """Yield the name and annotation of each header that a handler takes, and whether it is required."""
    hints = hints_of(function_of(handler))
    given = handler.keywords if isinstance(handler, partial) else {}
    for name, parameter in signature_of(handler).parameters.items():
        for part in () if name in given else parts_of(hints.get(name)):
            for marker in get_args(part)[1:] if get_origin(part) is Annotated else ():
                if isinstance(marker, Header):
                    yield marker.name, part, parameter.default is parameter.empty
