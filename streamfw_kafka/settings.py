"""Options of a Kafka broker, from its URL and its arguments, and the arguments of aiokafka's clients.

kafka://user:password@h1:9092,h2:9092/?isolation=read_uncommitted
kafka+tls://h1,h2:9093/?ca=/etc/kafka/ca.pem
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Any, Final, Literal, TypeAlias, get_args

from aiokafka import codec

from streamfw.broker import REPLY_PREFIX
from streamfw.brokerkit.option_errors import refuse
from streamfw.brokerkit.secrets import Password, Secret
from streamfw.brokerkit.urls import BrokerOptions, UrlReader, range_mistakes, tls_context, tls_mistakes

Sasl: TypeAlias = Literal["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"]
Partitioner: TypeAlias = Literal["murmur2", "crc32"]
Isolation: TypeAlias = Literal["read_committed", "read_uncommitted"]
Compression: TypeAlias = Literal["none", "gzip", "snappy", "lz4", "zstd"]

_PORT: Final = 9092
_SECURE: Final = "kafka+tls://"
_LEGAL: Final = re.compile(r"[a-zA-Z0-9._-]{1,249}")
_EXTENSION: Final = re.compile(r"(?!auth=)[A-Za-z]+=[ -~]+")  # RFC 7628, section 3.1
_ENVELOPE: Final = 1024  # bytes of a produce request around one batch, with topic and transactional id


def is_legal_name(name: object) -> bool:
    """Return whether a topic or a static member can have this name (`Topic.validate` in the server's source)."""
    return isinstance(name, str) and _LEGAL.fullmatch(name) is not None and name not in (".", "..")


class Settings(BrokerOptions, frozen=True, kw_only=True, dict=True):
    """The checked options; see `KafkaBroker`. `bootstrap` are the servers of the URL as ``host:port``. Raises
    `ValueError`, which names the option."""

    bootstrap: tuple[str, ...]
    client_id: str = "streamfw"
    username: str | None = None
    password: Password | None = None
    password_file: str | None = None
    sasl: Sasl | None = None
    sasl_extensions: str | None = None
    tls: bool = False
    ca: str | None = None
    cert: str | None = None
    key: str | None = None
    create_topics: bool = False
    partitions: int = -1
    replication: int = -1
    isolation: Isolation = "read_committed"
    session_timeout: float = 45.0
    heartbeat: float = 0.5
    rebalance_timeout: float = 60.0
    rebalance_drain: float = 1.0
    commit_every: float = 0.2
    commit_after: int = 5000
    commit_timeout: float = 5.0
    open_limit: int = 10_000
    window_limit: int = 50_000
    fetch_wait: float = 0.1
    max_poll_interval: float = 300.0
    static_member: str | None = None
    compression: Compression = "none"
    max_body: int = 1_000_000
    linger: float = 0.0
    request_timeout: float = 10.0
    publish_timeout: float = 30.0
    connect_timeout: float = 10.0
    metadata_age: float = 10.0
    max_idle: float = 540.0
    max_request: int | None = None
    partitioner: Partitioner = "murmur2"
    reply_topic: str = f"{REPLY_PREFIX}all"

    def __post_init__(self) -> None:
        refuse([*_choice_mistakes(self), *_range_mistakes(self)] or _mistakes_together(self))
        if self.tls:
            tls_context(self.ca, self.cert, self.key)
        _ = self.secret  # checks it

    @cached_property
    def secret(self) -> Secret:
        """The password or token."""
        return Secret(self.password, self.password_file)

    @property
    def extensions(self) -> list[str]:
        """The `sasl_extensions`, each as ``name=value``."""
        return [one.strip() for one in self.sasl_extensions.split(",")] if self.sasl_extensions else []

    @cached_property
    def max_batch(self) -> int | None:
        """The bytes of records that fit into `max_request`. Compression can enlarge random data a little."""
        if self.max_request is None:
            return None
        room = self.max_request - _ENVELOPE - len(self.client_id.encode())
        return room if self.compression == "none" else room * 99 // 100


# Lowest value, highest value. The server has limits of its own, for example for session_timeout, and names them when it
# refuses.
_RANGES: Final[Mapping[str, tuple[float, float]]] = {
    "partitions": (-1, 10_000),
    "replication": (-1, 100),
    "session_timeout": (0.5, 3600),
    "heartbeat": (0.05, 600),
    "rebalance_timeout": (1, 3600),
    "rebalance_drain": (0, 3600),
    "commit_every": (0.01, 60),
    "commit_after": (1, 10_000_000),
    "commit_timeout": (0.1, 300),
    "open_limit": (1, 10_000_000),
    "window_limit": (1, 100_000_000),
    "fetch_wait": (0.001, 10),
    "max_poll_interval": (1, 86_400),
    "max_body": (1, 1_000_000_000),
    "linger": (0, 10),
    "request_timeout": (0.1, 600),
    "publish_timeout": (0.1, 3600),
    "connect_timeout": (0.1, 600),
    "metadata_age": (0.1, 3600),
    "max_idle": (1, 86_400),
}
_WHOLE: Final = frozenset({"partitions", "replication", "commit_after", "open_limit", "window_limit", "max_body"})


def _choice_mistakes(s: Settings) -> Iterable[str]:
    for name, choices, given in (
        ("sasl", Sasl, s.sasl),
        ("isolation", Isolation, s.isolation),
        ("compression", Compression, s.compression),
        ("partitioner", Partitioner, s.partitioner),
    ):
        if given is not None and given not in get_args(choices):
            yield f"{name}={given!r}: one of {', '.join(get_args(choices))} is needed"
    if s.compression in ("snappy", "lz4", "zstd") and not getattr(codec, f"has_{s.compression}")():
        yield f"compression={s.compression!r}: its codec is not installed; pip install cramjam"


def _range_mistakes(s: Settings) -> Iterable[str]:
    yield from range_mistakes(s, _RANGES, _WHOLE)
    for name in ("partitions", "replication"):
        if getattr(s, name) == 0:
            yield f"{name}=0: at least one is needed, or -1 for the server's default"
    if s.max_request is not None:
        yield from range_mistakes(s, {"max_request": (32_768, 2**31 - 1)}, {"max_request"})
    for name in ("static_member", "reply_topic"):
        if (value := getattr(s, name)) is not None and not is_legal_name(value):
            yield f"{name}={value!r}: 1 to 249 letters, digits, '.', '_' and '-' are needed"
    if not all(map(_EXTENSION.fullmatch, s.extensions)):
        yield "sasl_extensions: name=value,name=value is needed, with names of letters (not 'auth') and values in ASCII"


def _mistakes_together(s: Settings) -> Iterable[str]:
    has_secret = s.password is not None or s.password_file is not None
    if s.sasl == "OAUTHBEARER":
        if not has_secret:
            yield "sasl='OAUTHBEARER' without a token: give password= (text or a function) or password_file="
    elif s.sasl_extensions:
        yield "sasl_extensions: only sasl=OAUTHBEARER has them"
    elif s.sasl and not s.username:
        yield f"sasl={s.sasl!r} without a user name: write it into the URL, kafka://user:password@.."
    elif has_secret and not s.username:
        yield "password: there is no user name with it; a token needs sasl=OAUTHBEARER"
    if s.username and not s.sasl:
        yield f"username={s.username!r} without sasl=: one of {', '.join(get_args(Sasl))} is needed"
    yield from tls_mistakes(s, _SECURE)
    if s.heartbeat * 3 > s.session_timeout:
        yield f"heartbeat={s.heartbeat:g} is more than a third of session_timeout={s.session_timeout:g}"
    if s.rebalance_drain >= s.rebalance_timeout:
        yield f"rebalance_drain={s.rebalance_drain:g} is not below rebalance_timeout={s.rebalance_timeout:g}"
    if s.window_limit < s.open_limit:
        yield f"window_limit={s.window_limit} is below open_limit={s.open_limit}"
    if s.linger >= s.publish_timeout:
        yield f"linger={s.linger:g} is not below publish_timeout={s.publish_timeout:g}"


_READER: Final = UrlReader(
    Settings,
    ports={"kafka": _PORT, "kafka+tls": _PORT},
    secure="kafka+tls",
    form="kafka://user:password@host:port,host:port/?option=value (or kafka+tls://..)",
    hosts="bootstrap",
)


def parsed(url: str, **options: Any) -> Settings:
    """Return the settings of a URL and options; see `UrlReader.read`. Raises `ValueError`, which names the option."""
    values = _READER.read(url, options)
    if values.get("username"):
        values.setdefault("sasl", "PLAIN")
    return Settings(bootstrap=tuple(f"{host}:{port}" for host, port in values.pop("hosts")), **values)


def client_arguments(settings: Settings) -> dict[str, Any]:
    """Return the arguments that all clients of aiokafka need. Login and TLS come with `use_links`."""
    return {
        "bootstrap_servers": list(settings.bootstrap),
        "client_id": settings.client_id,
        "request_timeout_ms": round(settings.request_timeout * 1000),
        "metadata_max_age_ms": round(settings.metadata_age * 1000),
        "retry_backoff_ms": 100,
    }
