"""Translates errors of aiokafka, the socket and the server into errors of streamfw.

Error codes: Apache Kafka protocol guide, "Error Codes". aiokafka has a class for most of them.
"""

from __future__ import annotations

import ssl
from typing import Final

from aiokafka import errors as kafka

from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable

# What aiokafka's calls raise when the server, the network or the request is at fault. NotImplementedError: no version
# of a request is known to both sides. ValueError: an answer makes no sense, which for SCRAM also means a wrong
# password.
DRIVER_ERRORS = (kafka.KafkaError, OSError, TimeoutError, EOFError, NotImplementedError, ValueError)

_LOGIN: Final = "check user, password and sasl= in the URL"
_RIGHT: Final = "the user lacks a right: grant it (kafka-acls.sh)"
_VERSION: Final = "server and aiokafka have no version of this request in common: update one of them"

# Errors that do not go away by themselves, and what to do about them.
_REFUSED: Final[dict[type[Exception], str]] = {
    kafka.SaslAuthenticationFailed: _LOGIN,
    kafka.AuthenticationFailedError: _LOGIN,
    kafka.UnsupportedSaslMechanismError: "set sasl= to a mechanism that the listener has",
    kafka.AuthenticationMethodNotSupported: "set sasl= to a mechanism that the listener has",
    kafka.IllegalSaslStateError: "this listener wants no login: leave user and password out of the URL",
    kafka.SecurityDisabled: "the server has no authorizer configured",
    kafka.TopicAuthorizationFailedError: _RIGHT,
    kafka.GroupAuthorizationFailedError: _RIGHT,
    kafka.ClusterAuthorizationFailedError: _RIGHT,
    kafka.TransactionalIdAuthorizationFailed: _RIGHT,
    kafka.UnsupportedVersionError: _VERSION,
    kafka.IncompatibleBrokerVersion: _VERSION,
    kafka.UnrecognizedBrokerVersion: _VERSION,
    NotImplementedError: _VERSION,
    kafka.UnsupportedCodecError: "pip install cramjam",
    kafka.InconsistentGroupProtocolError: "the members of this group have no assignor in common with ours (sticky, "
    "roundrobin, range): add one of these to their partition.assignment.strategy, or stop them first; the group keeps "
    "its position",
    kafka.InvalidSessionTimeoutError: "set session_timeout= between the server's group.min.session.timeout.ms and "
    "group.max.session.timeout.ms",
    kafka.InvalidGroupIdError: "choose another group=",
    kafka.InvalidTopicError: "a topic's name is 1 to 249 letters, digits, '.', '_' and '-', and not the server's own",
    kafka.InvalidPartitionsError: "set partitions=",
    kafka.InvalidReplicationFactorError: "set replication= to at most the number of servers",
    kafka.InvalidReplicationAssignmentError: "set replication= to at most the number of servers",
    kafka.InvalidConfigurationError: "check the topic's configuration",
    kafka.PolicyViolationError: "the server's policy forbids it: ask who runs it",
    kafka.InvalidTransactionTimeout: "it is longer than the server's transaction.max.timeout.ms",
}
_OF_CONNECTION: Final = (
    kafka.SaslAuthenticationFailed,
    kafka.UnsupportedSaslMechanismError,
    kafka.IllegalSaslStateError,
    kafka.UnsupportedVersionError,
)
_SPEAKS_NO_TLS: Final = ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNKNOWN_PROTOCOL", "RECORD_LAYER_FAILURE")


class LoginFailed(kafka.KafkaError):  # type: ignore[misc, unused-ignore]
    """A login that may work later: the secret cannot be read now, or the server has accepted us before."""

    retriable = True


def translated(error: BaseException, what: str) -> BrokerError:
    """Return the streamfw error for an error that occurred while doing `what`. Raise it ``from error``."""
    if isinstance(error, BrokerError):
        return error
    if refusal := refusal_in(error):
        refused = BrokerRefused(f"Kafka: {what}: {refusal}")
        refused.of_rights = _hint(error) == _RIGHT
        return refused
    return BrokerUnavailable(f"Kafka: {what}: {_said(error)}")


def refusal_in(error: BaseException) -> str | None:
    """Return the text of a permanent error with its remedy, or None for other errors."""
    # If a connection ends, its waiting requests only hear that it ended. The reason is in the cause.
    told: BaseException | None = error
    while told is not None:
        hint = _hint(told)
        if hint is not None:
            return f"{_said(told)}; {hint}"
        told = told.__cause__
    return None


def _hint(error: BaseException) -> str | None:
    """Return what to do about a permanent error, or None for other errors."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return "check ca= (whom we trust) and that the server's certificate has the name in the URL"
    if isinstance(error, ssl.SSLError):
        reason = error.reason or ""
        if reason in _SPEAKS_NO_TLS:
            return "does the server speak TLS at this port? (kafka:// is without)"
        # An alert is the server's reaction to us, for example if it requires a client certificate.
        return "check cert= and key=" if "ALERT" in reason else None
    for kind, hint in _REFUSED.items():
        if isinstance(error, kind):
            return hint
    return None


def _said(error: BaseException) -> str:
    if isinstance(error, TimeoutError):
        return "no answer in time"
    if isinstance(error, kafka.BrokerResponseError):
        said = ", ".join(str(argument) for argument in error.args if argument)
        # People search for the error's name. The server's own words say more, if it sent any.
        return f"{said or error.description.rstrip('.')} ({error.message}, error {error.errno})"
    said = " ".join(map(str, error.args)) if isinstance(error, kafka.KafkaError) else str(error)
    return said.split("\n")[0][:300] or type(error).__name__


# Codes that aiokafka has no class for.
_WORDS: Final = {
    76: "UNSUPPORTED_COMPRESSION_TYPE, the server does not know this compression",
    82: "FENCED_INSTANCE_ID, somebody else joined as the same static member",
    87: "INVALID_RECORD, the topic does not take this record: is it compacted, and the record without a key?",
    88: "UNSTABLE_OFFSET_COMMIT, a transaction is about to commit offsets",
    89: "THROTTLING_QUOTA_EXCEEDED, the server's quota is used up",
    90: "PRODUCER_FENCED, a newer producer took our place",
}

# Retriable by the protocol, but not for aiokafka: REPLICA_NOT_AVAILABLE, NETWORK_EXCEPTION, FENCED_LEADER_EPOCH,
# UNKNOWN_LEADER_EPOCH and OFFSET_NOT_AVAILABLE. A node answers with them while a partition gets another leader.
_RETRIABLE: Final = frozenset({9, 13, 74, 75, 78})


def response_error(code: int, said: str | None = None) -> kafka.KafkaError:
    """Return the error for a response's error code, with the server's message."""
    kind = kafka.kafka_errors.get(code)
    if kind is None:
        error = kafka.KafkaError(f"{said or 'refused'} ({_WORDS.get(code, 'unknown to aiokafka')}, error {code})")
    else:
        error = kind(said) if said else kind()
    if code in _RETRIABLE:
        error.retriable = True
    return error


def concerns_message(error: BrokerError) -> bool:
    """Return whether the server refused the message itself. If so, other messages may be accepted."""
    cause = error.__cause__
    return (
        not error.transient and isinstance(cause, kafka.BrokerResponseError) and not isinstance(cause, _OF_CONNECTION)
    )
