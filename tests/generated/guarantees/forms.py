"""The forms: each way to subscribe, on each broker."""

from collections.abc import Callable
from dataclasses import dataclass, field

import streamfw_mysql
import streamfw_postgres
import streamfw_sqlite
from streamfw import Shared
from streamfw.testing.conformance import _service
from streamfw.testing.conformance._service import LONG_SECONDS
from streamfw.vocabulary.queue_table import QueueTable
from streamfw_kafka import KafkaBroker, Topic
from streamfw_nats import NatsBroker
from streamfw_postgres import Log, PostgresOffsets, Wal
from streamfw_rabbit import Exchange, RabbitBroker, RabbitQueue, Stream
from streamfw_redis import RedisBroker

SHORT = _service.SHORT_LEASE_SECONDS
_ROLES = {role: role for role in ("attempts", "due", "headers", "payload", "message_id")} | {"key": "lane"}
_INDEXES = ["create index job_due on job (due, id)", "create index job_lane on job (lane, id)"]
TABLES = {
    "postgres": [
        """create table job (id bigserial primary key, attempts int not null default 0, lane text, headers jsonb,
        due timestamptz not null default now(), payload bytea, message_id text, leased_until timestamptz)""",
        *_INDEXES,
        "create table item (key text primary key, number int, act text)",
    ],
    "mysql": [
        """create table job (id bigint auto_increment primary key, attempts int not null default 0, lane varchar(50),
        headers json, due timestamp(6) not null default now(6), payload blob, message_id varchar(99),
        leased_until timestamp(6) null)""",
        *_INDEXES,
    ],
    "sqlite": [
        """create table job (id integer primary key autoincrement, attempts int not null default 0, lane text,
        headers text, due real not null default 0, payload blob, message_id text, leased_until real)""",
        *_INDEXES,
    ],
}


@dataclass
class Site(_service.Workspace):
    """What one cell owns: a name, a directory, its broker's URL, and a Postgres database if it needs one."""

    url: str
    store: str = "postgres://127.0.0.1:1/unused"
    options: dict = field(default_factory=dict)  # replace those of a Kafka or RabbitMQ broker


@dataclass(frozen=True)
class Form:
    """`source` returns what a group subscribes to, with a lease. `options` are those of the broker."""

    server: str
    source: Callable[[Site, str, float], object] = lambda site, *_: site.name
    options: dict = field(default_factory=dict)
    needs_store: bool = False
    app_store: str | None = None  # the app's setting, which names a SQLite file

    def brokers(self, site, lease=LONG_SECONDS, member=None):
        """Return the brokers of an app. `member` is a name that a process keeps over its restarts."""
        found = {"default": self._broker(site, lease, member)}
        if self.needs_store:
            found["db"] = _postgres(site.store, lease=lease)
        if self.app_store:
            url = f"sqlite:///{site.directory}/store.db?synchronous=normal"
            found[self.app_store] = streamfw_sqlite.SqliteBroker(url, lease=lease, busy_timeout=120)
        return found

    def _broker(self, site, lease, member):
        options = {"lease": lease, **self.options}
        if isinstance(source := self.source(site, "any", lease), QueueTable):
            options["routes"] = {site.name: source}
        match self.server:
            case "postgres":
                return _postgres(site.url, **options)
            case "sqlite":
                return streamfw_sqlite.SqliteBroker(site.url, busy_timeout=120, **options)
            case "mysql":
                return streamfw_mysql.MySqlBroker(site.url, ssl_mode="disabled", **_PATIENT, **options)
            case "redis" | "redis_cluster":
                return RedisBroker(site.url, **_PATIENT, **options)
            case "nats":
                return NatsBroker(site.url, **_PATIENT, **options)
            case "rabbit":
                return RabbitBroker(site.url, **{"heartbeat": 60, "connect_timeout": 60, **site.options})
            case "kafka":
                return KafkaBroker(
                    site.url,
                    create_topics=True,
                    partitions=3,
                    session_timeout=120 if member or lease == LONG_SECONDS else 6,
                    static_member=member,
                    request_timeout=25,
                    connect_timeout=60,
                    **{"rebalance_drain": 30, **site.options},
                )
        return site.url


_PATIENT = {"command_timeout": 60, "connect_timeout": 60}


def _postgres(url, **options):
    return streamfw_postgres.PostgresBroker(url, **_PATIENT, **options)


def _own_table(form, **roles):
    roles = {**_ROLES, "leased_until": "leased_until" if form == "lease" else None, **roles}
    return lambda site, *_: QueueTable("job", id="id", name=site.name, form=form, **roles)


def _classic(site, group, lease):
    return RabbitQueue(f"{site.name}-{group}", type="classic", exchange=Exchange(site.name, "fanout"))


def _shared_topic(site, group, lease):
    return Shared(Topic(site.name), store="db", lease=lease)


def _stream(site, group, lease):
    return Stream(site.name, store=PostgresOffsets(site.store, schema="offsets", timeout=60))


FORMS = {
    "memory": Form("memory"),
    "sqlite_lease": Form("sqlite"),
    "sqlite_own": Form("sqlite", _own_table("lease")),
    "sqlite_own_no_due": Form("sqlite", _own_table("lease", due=None)),
    **{f"postgres_{form}": Form("postgres", options={"form": form}) for form in ("lease", "rowlock", "advisory")},
    "postgres_fair": Form("postgres", lambda site, *_: streamfw_postgres.Queue(site.name, fair=True)),
    **{f"postgres_own_{form}": Form("postgres", _own_table(form)) for form in ("lease", "rowlock", "advisory")},
    "postgres_wal": Form("postgres", lambda site, *_: Wal("item"), {"auto_migrate": True}),
    "shared_log": Form("postgres", lambda site, _, lease: Shared(Log(site.name, partitions=2), lease=lease)),
    **{f"mysql_{form}": Form("mysql", options={"form": form}) for form in ("lease", "rowlock")},
    **{f"mysql_own_{form}": Form("mysql", _own_table(form)) for form in ("lease", "rowlock")},
    "kafka_plain": Form("kafka"),
    "kafka_retry": Form("kafka", lambda site, *_: Topic(site.name, retry_topic=True, retry_after=1)),
    "shared_topic": Form("kafka", _shared_topic, needs_store=True),
    "rabbit_quorum": Form("rabbit"),
    "rabbit_classic": Form("rabbit", _classic),
    "rabbit_stream": Form("rabbit", _stream, needs_store=True),
    "redis": Form("redis"),
    "redis_cluster": Form("redis_cluster"),
    "nats": Form("nats"),
    **{f"stored_{server}": Form(server, app_store="db") for server in ("kafka", "rabbit", "redis", "nats")},
}

# Only the promises run on these, in the matrix. The other tests reach a server through one proxy, or replace it.
ONLY_PROMISES = {"redis_cluster"}

# What build() refuses: the cells as a regular expression, and words of the error.
REFUSED = {
    "order": [(r".*rowlock-key", "ordered_by='key'"), (r"kafka_retry-key", "overtak")],
    "passing a retry": [(r".*-none", "retries_hold_key")],
    "order by partition": [(r"(memory|sqlite|mysql|(stored_)?(redis|nats)|shared|postgres_(?!wal)).*", "partition")],
    "max_age": [(r".*_own.*", "created")],
    "groups": [(r".*_own.*", "group")],
    "limit": [
        (r"(redis|nats|kafka|shared|\w+_own).*", "cannot keep it over all processes"),
        (r"postgres_advisory-key|rabbit_(quorum|classic)-none", "cannot keep it over all processes"),
    ],
    "limit by key": [
        (r"(redis|nats|shared|\w+_(own|rowlock|advisory)).*", "cannot keep it over all processes"),
        (r"rabbit_(quorum|classic)-none", "cannot keep it over all processes"),
    ],
    "transactions": [(r"(memory|redis|nats|rabbit|shared|postgres_wal|kafka_retry).*", "transaction")],
}
