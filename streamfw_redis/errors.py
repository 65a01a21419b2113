"""Translates the errors of redis-py into those of the broker contract."""

from __future__ import annotations

import ssl
from typing import Final

from redis import exceptions

from streamfw.brokerkit.secrets import certificate_alert
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable

__all__ = ["Cut", "Full", "NotWriting", "answered", "login_failure"]


class Cut(BrokerUnavailable):
    """The connection broke after a command was sent. The command may have taken effect."""


class NotWriting(BrokerUnavailable):
    """The server has refused a command for the time being. Nothing has changed."""


class Full(NotWriting):
    """The server has reached ``maxmemory``."""


_FOR_NOW: Final = {
    "OOM": "it has reached maxmemory; raise that, or let the consumers catch up",
    "MISCONF": "it cannot write to its disk",
    "NOREPLICAS": "it has fewer replicas than min-replicas-to-write",
    "READONLY": "it is a replica; the URL must lead to the primary",
    "MASTERDOWN": "it is a replica; the URL must lead to the primary",
    "LOADING": "it is loading its data",
    "BUSY": "a script of another client is running",
}
_ADVICE: Final = {
    "NOPERM": "; docs/redis.md lists the permissions that streamfw needs",
    "WRONGTYPE": "; a name is the key of its stream, so use another name or another database",
}


def answered(error: exceptions.RedisError, server: str) -> BrokerError:
    """Return the error for a refusal by the server."""
    code, text = error.status_code or "", str(error).partition(" script: ")[0]
    if code in _FOR_NOW:
        kind = Full if code == "OOM" else NotWriting
        return kind(f"{server} takes no writes now ({code}): {_FOR_NOW[code]}")
    if code in ("NOGROUP", "UNBLOCKED"):
        return BrokerUnavailable(f"{server} has lost a stream or its group, which is created again: {text}")
    if text.startswith("unknown command"):
        return BrokerRefused(f"{server} refuses: {text.partition(', with args')[0]}; Redis 7.0 or later is needed")
    advice = _ADVICE.get("NOPERM" if "user executing the script" in text else code, "")
    return BrokerRefused(f"{server} refuses: {text}{advice}")


def login_failure(error: BaseException, server: str, password: str) -> BrokerError:
    """Return the error for a failed connect. It is `BrokerRefused` if only a person can help."""
    text = str(error) or "no answer within connect_timeout"
    text = text.partition(", with args")[0].replace(password or "\0", "***")  # "unknown command" quotes the arguments
    if alert := certificate_alert(error):
        return BrokerRefused(f"{server}: {alert}; set cert= and key=")
    if isinstance(error.__cause__, ssl.SSLCertVerificationError):
        return BrokerRefused(f"{server}: its certificate is not trusted: {error.__cause__.verify_message}; set ca=")
    if isinstance(error, exceptions.AuthenticationError):
        return BrokerRefused(f"{server} refuses the login; check the user and the password: {text}")
    if isinstance(error, exceptions.ResponseError) and error.status_code not in _FOR_NOW:
        return BrokerRefused(f"{server} refuses the connection: {text}")
    return BrokerUnavailable(f"{server} cannot be reached: {text}")
