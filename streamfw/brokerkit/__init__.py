"""Tools for authors of brokers, in addition to the contract in `streamfw.broker`.

- Values: messages and headers, outcomes, errors, and markers for the parameters of handlers.
- `Watermark`: turns settlements in any order into one position.
- `Signal`, `backoff`, `ended`, `to_its_end`: waiting, retrying, and closing in spite of cancellations.
- `supervisor_of`, `keep_renewing`, `keep_leaving`: background tasks, and leases.
- `UrlReader`, `BrokerOptions`, `option_mistakes`, `tls_mistakes`, `refuse`, `address`: options from a URL.
- `clean_url`, `unwrap_enum_fields`: a URL as users give it, and members of enums in the fields of a source object.
- `Secret`, `current_tls`: passwords and TLS files that are read for each connection.
- `Admission`, `Trouble`: refused logins and failing tasks, for health and for the log.
- `ONLY_FOR`, `only_for`, `is_for`: a requeue that reaches only the group that failed.
- `is_unasked_copy`: whether a subscription by pattern passes over a message.
- `streamfw.brokerkit.suspects`: messages that may have killed their process.
"""

from streamfw.contracts.logs import ONLY_FOR, is_for, only_for
from streamfw.contracts.supervisor import Supervisor, supervisor_of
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
from streamfw.errors.old_drivers import require_driver
from streamfw.errors.option_errors import refuse
from streamfw.errors.option_types import option_mistakes
from streamfw.errors.trouble import Trouble
from streamfw.message import NO_HEADERS, TOMBSTONE, Headers, Message, Outgoing, dead_letter_headers, original_headers
from streamfw.outcome import ACK, RELEASE, Ack, DeadLetter, Drop, Outcome, Release, Retry
from streamfw.private import PrivateParts
from streamfw.util.addresses import address
from streamfw.util.backoff import backoff
from streamfw.util.cancellation import ended, to_its_end
from streamfw.util.conversions import unwrap_enum_fields
from streamfw.util.signal import Signal
from streamfw.vocabulary.parameters import DeliveryField, UnitConnection
from streamfw.vocabulary.spelling import clean_url

from .admission import Admission
from .leases.heartbeat import keep_leaving, keep_renewing
from .leases.term import RENEW_AFTER, VALID_FOR, grace_of, longest_silence, term_of
from .patterns import is_unasked_copy
from .secrets import Password, Secret, SecretUnavailable, certificate_alert, current_tls
from .urls import BrokerOptions, UrlReader, tls_context, tls_mistakes
from .watermark import Watermark

__all__ = [
    "ACK",
    "NO_HEADERS",
    "ONLY_FOR",
    "RELEASE",
    "RENEW_AFTER",
    "TOMBSTONE",
    "VALID_FOR",
    "Ack",
    "Admission",
    "BrokerClosed",
    "BrokerError",
    "BrokerOptions",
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
    "Password",
    "PrivateParts",
    "PublishError",
    "Rejected",
    "Release",
    "Retry",
    "Secret",
    "SecretUnavailable",
    "SettleBlocked",
    "SettleError",
    "Signal",
    "StaleDelivery",
    "Supervisor",
    "TooLarge",
    "Trouble",
    "Unavailable",
    "UnitConnection",
    "UnknownRefusal",
    "Unroutable",
    "Unsupported",
    "UrlReader",
    "Watermark",
    "address",
    "backoff",
    "certificate_alert",
    "clean_url",
    "current_tls",
    "dead_letter_headers",
    "ended",
    "grace_of",
    "is_for",
    "is_unasked_copy",
    "keep_leaving",
    "keep_renewing",
    "longest_silence",
    "only_for",
    "option_mistakes",
    "original_headers",
    "refuse",
    "require_driver",
    "supervisor_of",
    "term_of",
    "tls_context",
    "tls_mistakes",
    "to_its_end",
    "unwrap_enum_fields",
]
