"""Makes a dead letter fit an exchange and consumers that were set up for the server's own letters.

The server keeps the properties of a message. It routes the letter by the queue's ``x-dead-letter-routing-key``, or else
by the message's routing key (https://www.rabbitmq.com/docs/dlx).
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, Protocol, runtime_checkable

from streamfw.errors import PublishError, Unroutable
from streamfw.message import Outgoing
from streamfw_rabbit.amqp.channel import Properties
from streamfw_rabbit.amqp.field_tables import encode_table
from streamfw_rabbit.amqp.message_headers import LETTER_FROM, as_bytes, detour_header

from .routing import failure

_REMEDY: Final = (
    "Bind a queue to it for one of these keys, or state the key that the queue's dead letters have: "
    "RabbitQueue(.., arguments={'x-dead-letter-routing-key': '..'}). Or name the queue of the letters as dead_letter="
)


@runtime_checkable
class Original(Protocol):
    """The delivery that a dead letter is made of."""

    @property
    def properties(self) -> Properties: ...
    @property
    def exchange(self) -> str: ...
    @property
    def routing_key(self) -> str: ...
    @property
    def last_route(self) -> tuple[str, str]: ...
    @property
    def dead_letter_key(self) -> str | None: ...


def routing_keys(original: Original, exchange: str, usual: str) -> list[str]:
    """Return the routing keys to try at `exchange`, in order. `usual` is the one that any other message would get.

    A key by which `exchange` has delivered the message is left out. The letter would return to its queue without end.
    """
    routes = (original.exchange, original.routing_key), original.last_route
    circling = {key for source, key in routes if source == exchange}
    keys = [original.dead_letter_key, exchange if usual in circling else usual]
    if original.routing_key not in circling:
        keys.append(original.routing_key)
    return list(dict.fromkeys(key for key in keys if key is not None))


def keep_properties(properties: Properties, original: Original) -> None:
    """Give a letter's `properties` what headers cannot carry: the types of values, further properties, and the route
    of the original, which a requeue keeps."""
    theirs = original.properties
    table = properties.headers
    for name, value in theirs.headers.items():
        if name in table and table[name] == as_bytes(value):
            with suppress(ValueError, TypeError):  # a value that we can read but not write stays text
                encode_table({name: value})
                table[name] = value
    table[LETTER_FROM] = [original.exchange, original.routing_key]
    table.update(detour_header(theirs.headers, is_direct=not original.exchange))
    properties.content_encoding = theirs.content_encoding
    properties.message_type = theirs.message_type
    properties.app_id = theirs.app_id
    if theirs.priority is not None:
        properties.priority = theirs.priority


def unrouted(letter: Outgoing, keys: list[str]) -> PublishError:
    """Return the error for a letter that its exchange has returned with each of these keys."""
    tried = " or ".join(map(repr, keys))
    return failure(Unroutable, letter, f"exchange {letter.name!r} has no queue for the routing key {tried}. {_REMEDY}")
