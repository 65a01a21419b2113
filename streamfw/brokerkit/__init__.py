"""Tools for authors of brokers, in addition to the contract in `streamfw.broker`.

- Values: messages and headers, outcomes, errors, and markers for the parameters of handlers.
- `Watermark`: turns settlements in any order into one position.
- `Signal`, `backoff`, `ended`, `to_its_end`: waiting, retrying, and closing in spite of cancellations.
- `streamfw.brokerkit.urls` and `streamfw.brokerkit.option_errors`: options from a URL, and errors about them.
- `streamfw.brokerkit.secrets`: passwords and TLS files that are read for each connection.
"""

from streamfw.errors import (
    BrokerClosed,
    BrokerError,
    BrokerRefused,
    BrokerUnavailable,
    LeaseLost,
    NotPutBack,
    OutcomeUnknown,
    PartitionRevoked,
    PublishError,
    Rejected,
    SettleBlocked,
    SettleError,
    StaleDelivery,
    TooLarge,
    Unavailable,
    UnknownRefusal,
    Unroutable,
    Unsupported,
)
from streamfw.message import NO_HEADERS, TOMBSTONE, Headers, Message, Outgoing, dead_letter_headers, original_headers
from streamfw.outcome import ACK, RELEASE, Ack, DeadLetter, Drop, Outcome, Release, Retry
from streamfw.util.cancellation import ended, to_its_end
from streamfw.vocabulary.parameters import DeliveryField, UnitConnection

from .backoff import backoff
from .signal import Signal
from .watermark import Watermark

__all__ = [
    "ACK",
    "NO_HEADERS",
    "RELEASE",
    "TOMBSTONE",
    "Ack",
    "BrokerClosed",
    "BrokerError",
    "BrokerRefused",
    "BrokerUnavailable",
    "DeadLetter",
    "DeliveryField",
    "Drop",
    "Headers",
    "LeaseLost",
    "Message",
    "NotPutBack",
    "Outcome",
    "OutcomeUnknown",
    "Outgoing",
    "PartitionRevoked",
    "PublishError",
    "Rejected",
    "Release",
    "Retry",
    "SettleBlocked",
    "SettleError",
    "Signal",
    "StaleDelivery",
    "TooLarge",
    "Unavailable",
    "UnitConnection",
    "UnknownRefusal",
    "Unroutable",
    "Unsupported",
    "Watermark",
    "backoff",
    "dead_letter_headers",
    "ended",
    "original_headers",
    "to_its_end",
]
