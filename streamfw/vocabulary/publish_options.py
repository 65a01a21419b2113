"""The options of a publish, and the encoding of one message."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from datetime import timedelta
from os import PathLike
from typing import Any, TypedDict, Unpack
from uuid import UUID

from streamfw.codec import Codec
from streamfw.contracts.routing import ROUTING_KEY, is_routing_key
from streamfw.contracts.slot import SLOT
from streamfw.errors import CodecUnavailable, PublishError, Rejected, Unavailable
from streamfw.message import (
    CONTENT_TYPE,
    CORRELATION_ID,
    LETTER_TO,
    NO_HEADERS,
    ORIGIN,
    REPLY_TO,
    SEND,
    STAMP,
    Headers,
    HeaderValues,
    Outgoing,
    new_message_id,
    with_due,
)
from streamfw.util.advice import as_key, as_seconds, as_text
from streamfw.util.conversions import exact_text, id_text, seconds_of
from streamfw.util.lazy_text import is_lazy_text, text_of
from streamfw.util.near import near

from .declaration import declarations
from .sizes import LONGEST, check_sizes

__all__ = ["PublishOptions", "encoding_error", "no_delay", "outgoing"]


class PublishOptions(TypedDict, total=False):
    """The options of a publish.

    - `key`: messages with the same key keep their order. A number or a UUID becomes text, as in the two ids.
    - `routing_key`: on RabbitMQ, what an exchange routes by (default: the key).
    - `headers`: names with text or bytes.
    - `delay`: seconds until the message is delivered. Like `expires`, it may be a `timedelta`.
    - `expires`: seconds from the due time, after which no attempt begins.
    - `message_id`: a UUIDv7 by default.
    - `correlation_id`, `reply_to`: stored as headers.
    - `priority`: smaller ones come first.
    - `using`: a database connection whose open transaction the message becomes a part of. Subscribers see it after the
      commit, or never. Only for a database, or with a store or an outbox.
    """

    key: str | int | UUID | None
    routing_key: str | None
    headers: HeaderValues | Headers | None
    delay: float | timedelta
    expires: float | timedelta | None
    message_id: str | int | UUID | None
    correlation_id: str | int | UUID | None
    reply_to: str | None
    priority: int
    using: Any


def outgoing(codec: Codec, name: str, payload: object, **options: Unpack[PublishOptions]) -> Outgoing:
    """Encode one message. Raises `Rejected` if the payload cannot be encoded, and `ValueError` or `TypeError` for
    malformed options."""
    if not isinstance(name, str) or not name:
        raise ValueError(_no_name(name, payload))
    checked: dict[str, Any] = options  # type: ignore[assignment]
    if checked:
        _check(checked)
    identity = checked.get("message_id") or new_message_id()
    try:
        body = codec.encode(payload)
    except Exception as error:
        raise encoding_error(error, name, identity) from error
    given = options.get("headers")
    headers = NO_HEADERS if given is None else _users_headers(given)
    if given is not None and _moves_a_letter(name, payload, body, identity, headers):
        headers = headers.merged({LETTER_TO: name})
    known = (
        (CONTENT_TYPE, codec.content_type),
        (CORRELATION_ID, checked.get("correlation_id")),
        (REPLY_TO, options.get("reply_to")),
        (ROUTING_KEY, options["routing_key"] if "routing_key" in options else None),  # noqa: SIM401 - saves a call
    )
    if more := {header: value for header, value in known if value is not None}:
        headers = headers.merged(more)
    if ("delay" in options or "expires" in options) and (options.get("delay") or options.get("expires")):
        headers = with_due(headers, checked.get("delay", 0.0), checked.get("expires"))
    message = Outgoing(
        name=name,
        body=body,
        message_id=identity,
        key=checked.get("key"),
        headers=headers,
        delay=checked.get("delay", 0.0),
        priority=options.get("priority", 0),
    )
    if headers.pairs or name[LONGEST:] or identity[LONGEST:] or (message.key or "")[LONGEST:]:  # slices need no call
        check_sizes(message)
    return message


def _evaluated(value: Any) -> Any:
    return text_of(value) if is_lazy_text(value) else value


def _without_stamp(headers: Headers) -> Headers:
    """A handler may pass on the headers of its message. What two copies of that message publish are two publishes."""
    for name, _ in headers.pairs:
        if name == STAMP:
            return Headers.of(tuple(pair for pair in headers.pairs if pair[0] not in (STAMP, SEND)))
    return headers


def _no_name(name: object, payload: object) -> str:
    """Say what is wrong with the name. It is not quoted, because it may be the payload."""
    shown = repr(name) if name is None or isinstance(name, str) else type(name).__name__
    text = f"the name to publish to is text and not empty, not {shown}"
    if inspect.isfunction(name):
        return f"{text}: give the name that {name.__qualname__} subscribes to, as in publish({_name_for(name)!r}, ..)"
    if isinstance(payload, str) and not isinstance(name, str):
        return f'{text}: the name comes first and the payload second, as in publish("orders", order)'
    if isinstance(name, PathLike | bytes) or hasattr(name, "get_secret_value"):
        return text + as_text(name)
    return text


def _name_for(handler: object) -> str:
    """Return a name that `handler` subscribes to, or an example."""
    return next((one.name for one in declarations(handler)), "orders")


def encoding_error(error: Exception, name: str, message_id: str) -> PublishError:
    """Return the error of a publish whose codec has raised `error`. A custom codec may raise any exception."""
    if isinstance(error, CodecUnavailable):
        return Unavailable(f"the codec is unavailable: {error}", name=name, message_id=message_id)
    why = f"the payload cannot be encoded: {error}"
    if why.endswith("a coroutine has no encoding"):
        why += "; await the call that returns the value"
    elif why.endswith("a generator has no encoding"):
        why += "; write list(..) around it, or use publish_many for one message per element"
    elif why.endswith((" type has no encoding", "Meta has no encoding", "Metaclass has no encoding")):
        why += "; this is a class, so call it to make an instance, as in Order(..)"
    elif why.endswith("has no encoding"):
        why += "; give its id or its plain fields instead, in a dict, dataclass, Struct or pydantic model"
    return Rejected(why, name=name, message_id=message_id)


def _moves_a_letter(name: str, payload: object, body: bytes, message_id: str, headers: Headers) -> bool:
    """Return whether a handler passes its dead letter on unchanged. It stays a letter, unless it goes to its origin.

    A decoded value under a new id may be an event about the same order, which a pattern must not lose.
    """
    slot = SLOT.get(None)
    if slot is None or (place := headers.get(LETTER_TO)) is None or name == headers.get(ORIGIN):
        return False
    if isinstance(payload, bytes | bytearray | memoryview):
        return any(letter.name == place and letter.body == payload for letter in slot.messages)
    return any((letter.name, letter.message_id, letter.body) == (place, message_id, body) for letter in slot.messages)


def _users_headers(given: Headers | HeaderValues) -> Headers:
    """Convert the headers of a publish. Lazy text is rare, so it is evaluated only after it has been refused."""
    try:
        return _without_stamp(Headers(given))
    except TypeError:
        if not isinstance(given, Mapping | list | tuple):  # an iterator cannot be read again
            raise
        pairs = given.items() if isinstance(given, Mapping) else given
        return _without_stamp(Headers([(_evaluated(header), _evaluated(value)) for header, value in pairs]))


def _check(options: dict[str, Any]) -> None:
    """Check the options, and convert keys and ids to text, and times to seconds.

    `type(..) is` comes first, because it needs no call and almost always suffices.
    """
    option: str
    value: object
    for option, value in options.items():
        if option in ("key", "message_id"):
            if value is not None and type(value) is not str:
                options[option] = _text_of_id(option, value)
        elif option == "correlation_id":
            options[option] = id_text(value)
        elif option == "routing_key":
            value = exact_text(value)
            options[option] = value
            if value is not None and not is_routing_key(value):
                raise ValueError(f"routing_key={value!r:.300}: text of at most 255 bytes, or None")
        elif option == "delay":
            value = seconds_of(value)
            options[option] = value
            if (type(value) is not float and not isinstance(value, int | float)) or not 0 <= value < 10**9:
                raise ValueError(no_delay(value))
        elif option == "expires":
            value = seconds_of(value)
            options[option] = value
            if value is not None and (type(value) is bool or not isinstance(value, int | float) or not 0 < value < 1e9):
                needed = "seconds from the due time, above 0 and less than 1e9, or None"
                raise ValueError(f"expires={value!r}: {needed}{as_seconds(value)}")
        elif option == "priority":
            if type(value) is not int and not isinstance(value, int):
                raise ValueError(f"priority={value!r}: a whole number")
        elif option == "using":
            raise TypeError("using=: a request cannot wait for a commit, because its reply comes only after that")
        elif option not in _KNOWN:
            raise TypeError(f"a publish has no option {option!r}{_proposal(option)}")


def _text_of_id(option: str, value: object) -> str:
    text = id_text(_evaluated(value) if option == "key" else value)
    if not isinstance(text, str):
        advice = as_key(value) if option == "key" else as_text(value)
        raise ValueError(f"{option}={value!r}: text, a whole number, a UUID, or None{advice}")
    return exact_text(text)


def no_delay(value: object) -> str:
    """Return the text of the error for a wrong delay."""
    return f"delay={value!r}: seconds from now, from 0 to less than 1e9 (31 years){as_seconds(value)}"


def _proposal(option: str) -> str:
    if option in _ELSEWHERE:
        return f"; {_ELSEWHERE[option]}"
    return near(option, sorted(_KNOWN))


_KNOWN = frozenset(PublishOptions.__annotations__)
_FROM_MOMENT = "write delay=max(0, moment.timestamp() - time.time())"
_ELSEWHERE = {
    "countdown": "here it is called 'delay'",
    **dict.fromkeys(("eta", "at", "run_at", "run_after", "schedule_at"), _FROM_MOMENT),
    "task_id": "here it is called 'message_id'",
    "labels": "here it is called 'headers'",
    "rpc": "to wait for a reply, call request()",
    **dict.fromkeys(("queue", "topic", "subject", "channel"), "the name is the first argument of app.publish"),
}
"""The remedies for options of other frameworks."""
