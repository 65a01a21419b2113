"""NATS JetStream broker for streamfw: ``nats://user:password@host:4222``.

The package imports only public names of streamfw, so it can serve as a model for other brokers. Read it in this order:

    broker, settings, names     the configuration, without I/O
    connection                  the entry to everything else
    wire, client, jetstream     one connection, its replacement, and the server's API
    topology, group             streams and consumers, and a group's state in the bucket
    envelope, publisher         the way out
    core_requests               requests to subjects without a stream
    consume/                    the way in; begin with `source`
    admin/                      status, dead letters and purges

- A streamfw *name*, such as ``orders.paid``, is a NATS subject. A subscriber's *group* is a durable JetStream consumer
  on the stream that covers its subject.
- The *bucket* is the key-value bucket with the state that a consumer lacks, such as attempts and locks (see `group`).
- A *note* is the key there with the state of a message that was retried, released or delivered again: its attempt, its
  due time, its crashes and its *holder*, the process that has it. A first delivery has no note.
- Each member of a group keeps rewriting a key there. Its *term* is the number of seconds for which such a write is
  valid.
- An *inbox* is a subject without a stream, such as the one at which an app receives all replies. It is read over core
  NATS.
"""

from streamfw.brokerkit import require_driver

try:
    import nats  # noqa: F401 - only to name the extra if it is missing
except ImportError as error:
    raise ImportError("streamfw_nats needs nats-py: pip install 'streamfw[nats]'", name="nats") from error
else:
    require_driver("nats-py", "2.17", install="streamfw[nats]")

from .broker import NatsBroker
from .names import NatsConsumer

__all__ = ["NatsBroker", "NatsConsumer"]
