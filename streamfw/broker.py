"""The interfaces of a back end. To add a broker, implement `Broker`, `Connection` and `Source`.

`streamfw.contracts.broker` states the contract of each method, and ``docs/project/writing-a-broker.md`` explains an
example.
"""

from streamfw.contracts.broker import (
    PROMISES,
    REPLY_PREFIX,
    Broker,
    Capabilities,
    Connection,
    DeadLetters,
    Delivery,
    Exemption,
    Health,
    NamesQueue,
    Order,
    Position,
    PumpControl,
    QueueStatus,
    Route,
    Routed,
    Settlement,
    Source,
    SourceState,
    Subscription,
    UnitOfWork,
    Waiting,
)
from streamfw.contracts.preflight import Preflight
from streamfw.contracts.source_facts import SourceFacts

__all__ = [
    "PROMISES",
    "REPLY_PREFIX",
    "Broker",
    "Capabilities",
    "Connection",
    "DeadLetters",
    "Delivery",
    "Exemption",
    "Health",
    "NamesQueue",
    "Order",
    "Position",
    "Preflight",
    "PumpControl",
    "QueueStatus",
    "Route",
    "Routed",
    "Settlement",
    "Source",
    "SourceFacts",
    "SourceState",
    "Subscription",
    "UnitOfWork",
    "Waiting",
]
