"""The interfaces of a back end. To add a broker, implement `Broker`, `Connection` and `Source`.

`streamfw.contracts.broker` states the contract of each method, and ``docs/project/writing-a-broker.md`` explains an
example.
"""

from streamfw.contracts.administration import DeadLetters, QueueStatus
from streamfw.contracts.broker import (
    REPLY_PREFIX,
    Broker,
    Capabilities,
    Connection,
    Health,
    Position,
    Settlement,
    Source,
    SourceState,
)
from streamfw.contracts.preflight import Preflight
from streamfw.contracts.promises import PROMISES, Exemption
from streamfw.contracts.source_facts import SourceFacts
from streamfw.contracts.store.transactions import UnitOfWork
from streamfw.contracts.subscription import NamesQueue, Order, PumpControl, Route, Routed, Subscription, Waiting
from streamfw.message.delivery import Delivery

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
