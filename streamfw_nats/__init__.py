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
"""

try:
    import nats  # noqa: F401 - only to name the extra if it is missing
except ImportError as error:
    raise ImportError("streamfw_nats needs nats-py: pip install 'streamfw[nats]'", name="nats") from error

from .broker import NatsBroker
from .names import NatsConsumer

__all__ = ["NatsBroker", "NatsConsumer"]
