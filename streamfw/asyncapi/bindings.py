"""The parts of a document that depend on the broker: servers, and bindings of channels and operations.

The core imports no broker's package, so source objects are read by their attributes. Only the attributes named here
are read, because others may hold a secret: a store's URL, a query, or the arguments of a binding.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from streamfw.broker import Broker
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.engine.assembly.built import BuiltSubscriber
from streamfw.engine.assembly.checks.bindings import bindings_of
from streamfw.features.shared.options import Shared

from .schemas import Json

_AMQP: Final = {"bindingVersion": "0.3.0"}
_KAFKA: Final = {"bindingVersion": "0.5.0"}
_SECURE: Final = {"kafka+tls": "kafka-secure", "amqps": "amqps"} | dict.fromkeys(
    ("rediss", "valkeys", "rediss+sentinel"), "rediss"
)
_EXCHANGE_TYPES: Final = ("topic", "direct", "fanout", "headers")  # AsyncAPI knows none of plugins


def server_of(broker: Broker) -> Json:
    """Return the server of a broker, without credentials, options, and paths of this machine."""
    scheme, _, rest = broker.address().partition("://")
    host, _, place = rest.partition("?")[0].partition("/")
    local = not host or host.startswith("%2f")  # a file, or the directory of a socket
    server = {
        "host": "localhost" if local else host,
        "protocol": _SECURE.get(broker.url.partition(":")[0].lower(), scheme),
    }
    return server | ({"pathname": f"/{place}"} if host and place else {})


def source_of(one: BuiltSubscriber) -> object:
    """Return the broker's own source object of a subscriber, or its name."""
    source = one.declaration.source
    return source.log if isinstance(source, Shared) else source


def channel_bindings(broker: Broker, name: str, subscribers: Sequence[BuiltSubscriber]) -> Json:
    """Return the bindings of a name. `subscribers` are those of its broker."""
    if _system(broker) == "kafka":
        return {"kafka": {"topic": name, **_KAFKA}}
    if _system(broker) != "amqp":
        return {}
    for exchange in (binding.exchange for one in subscribers for binding in bindings_of(source_of(one))):
        if exchange.name == name:  # a publisher prefers it to a queue of this name
            kind = {"type": exchange.type} if exchange.type in _EXCHANGE_TYPES else {}
            told = {"name": name, **kind, "durable": exchange.durable, "autoDelete": exchange.auto_delete}
            return {"amqp": {"is": "routingKey", "exchange": told, **_AMQP}}
    for source in (source_of(one) for one in subscribers if one.subscription.name == name):
        if isinstance(source, str):
            told = {"name": name, "type": "fanout", "durable": True, "autoDelete": False}
            return {"amqp": {"is": "routingKey", "exchange": told, **_AMQP}}
        queue = {
            "name": name,
            "durable": getattr(source, "durable", True),
            "exclusive": getattr(source, "exclusive", False),
            "autoDelete": getattr(source, "auto_delete", False),
        }
        return {"amqp": {"is": "queue", "queue": queue, **_AMQP}}
    return {}  # only the server knows whether it is an exchange or a queue


def receiving(broker: Broker, one: BuiltSubscriber) -> Json:
    """Return the bindings and extensions of a subscriber's operation."""
    subscription = one.subscription
    source = source_of(one)
    shared = isinstance(one.declaration.source, Shared)
    if is_broadcast(subscription.name):
        return {"x-streamfw-source": {"type": "Broadcast"}}
    found: Json = {}
    if _system(broker) == "kafka" and not shared and not one.is_model:
        found["bindings"] = {"kafka": {"groupId": {"type": "string", "enum": [subscription.group]}, **_KAFKA}}
    elif _system(broker) == "amqp":
        found["bindings"] = {"amqp": {"ack": True, **_AMQP}}
        found["x-streamfw-queue"] = broker.queue_of(subscription) if isinstance(source, str) else subscription.name
        if bound := bindings_of(source):
            found["x-streamfw-routes"] = [{"exchange": each.exchange.name, "key": each.key} for each in bound]
    if not isinstance(source, str):
        facts = {name: getattr(source, name, None) for name in ("table", "operations", "partitions")}
        told = {name: value if isinstance(value, str) else list(value) for name, value in facts.items() if value}
        found["x-streamfw-source"] = {"type": type(source).__name__, **told, **({"shared": True} if shared else {})}
    return found


def sending(broker: Broker) -> Json:
    """Return the bindings of an operation that publishes."""
    return {"bindings": {"amqp": {"deliveryMode": 2, "mandatory": True, **_AMQP}}} if _system(broker) == "amqp" else {}


def _system(broker: Broker) -> str:
    return broker.address().partition(":")[0]
