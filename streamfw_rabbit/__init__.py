"""RabbitMQ broker for streamfw: ``amqp://user:password@host/vhost`` and ``amqps://``.

- A *plain name*, as in ``@subscriber("orders")``, is an exchange with one queue per group.
- A subscription's *plan* (`TopologyPlan`) lists the queues, exchanges and bindings that it needs.
- A message's *route* is its exchange and routing key.
- *Retry queues* have a TTL, and keep a message until its retry or delay is due. A *ladder* (`RetryLadder`) is a chain
  of them. Each is a *rung*, and lasts 1, 2, 4, 8 and so on seconds.
- The *attempt log* (`AttemptLog`) is a queue in which all processes of a group share records, such as the attempts and
  delays of messages that are retried in a process.
- A *returned* message is one that the server delivers again. Only `amqp` and `publish` mean an unroutable one.
- To *park* deliveries is to acknowledge them in a transaction that is never committed. That stops the server's
  ``consumer_timeout`` for them, while the queue still counts them as unsettled.
"""

from typing import Annotated, TypeAlias

from streamfw.errors.old_drivers import require_driver

try:
    import aiormq  # noqa: F401 - only to name the extra if it is missing
except ImportError as error:
    raise ImportError("streamfw_rabbit needs aiormq: pip install 'streamfw[rabbit]'", name="aiormq") from error
else:
    require_driver("aiormq", "7.2.8", install="streamfw[rabbit]")

from streamfw.contracts.store.offsets import MemoryOffsets
from streamfw.vocabulary.parameters import DeliveryField
from streamfw_rabbit.amqp.values import Properties
from streamfw_rabbit.stream.server_offsets import ServerOffsets
from streamfw_rabbit.stream.stream import Stream
from streamfw_rabbit.topology.exchange import Exchange
from streamfw_rabbit.topology.queue import RabbitQueue

from .broker import RabbitBroker
from .errors import TopologyMismatch

__all__ = [
    "Exchange",
    "MemoryOffsets",
    "MessageProperties",
    "Offset",
    "Properties",
    "RabbitBroker",
    "RabbitQueue",
    "RoutingKey",
    "ServerOffsets",
    "Stream",
    "TopologyMismatch",
]

RoutingKey: TypeAlias = Annotated[str, DeliveryField("routing_key")]
"""Marks a parameter that receives the routing key of the message: ``key: RoutingKey``."""

MessageProperties: TypeAlias = Annotated[Properties, DeliveryField("properties")]
"""Marks a parameter that receives the AMQP properties of the message, including the original header table."""

Offset: TypeAlias = Annotated[int, DeliveryField("offset")]
"""Marks a parameter that receives the message's offset in its stream: ``offset: Offset``."""
