"""Render the pages that come from code and results. `pages` lists them.

`--check` writes nothing and ends with 1 where a page is not up to date.
"""

import inspect
import json
import re
import sys
import tomllib
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import Any

import msgspec
import typer

from streamfw import App, Limit, Message, Shared, every, subscriber
from streamfw.administration.differences import USUAL_BEHAVIOUR, differences, supported_calls
from streamfw.broker import PROMISES, Broker, Exemption, Order, Subscription
from streamfw.cli.commands import make_program
from streamfw.config.settings import Settings, SubscriberSettings
from streamfw.contracts.limits import RateStore
from streamfw.contracts.store.marks import MarkStore
from streamfw.contracts.store.relays import RelayStore
from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.contracts.store.sql import SqlStore
from streamfw.contracts.store.tracked import TrackedStore
from streamfw.contracts.store.transactions import Transactions
from streamfw.memory.broker import MemoryBroker
from streamfw.observe.promises import exceptions_of, exemptions_for, title_of
from streamfw_kafka import KafkaBroker, Topic
from streamfw_kafka.settings import Settings as KafkaSettings
from streamfw_mysql import MySqlBroker
from streamfw_mysql.settings import Settings as MySqlSettings
from streamfw_nats import NatsBroker, NatsConsumer
from streamfw_nats.settings import Settings as NatsSettings
from streamfw_postgres import Log, PostgresBroker, QueueTable, Wal
from streamfw_postgres.settings import Settings as PostgresSettings
from streamfw_rabbit import MemoryOffsets, RabbitBroker, RabbitQueue, Stream
from streamfw_rabbit.settings import Settings as RabbitSettings
from streamfw_redis import Channel, RedisBroker
from streamfw_redis.settings import Settings as RedisSettings
from streamfw_sqlite import SqliteBroker
from streamfw_sqlite.settings import Settings as SqliteSettings
from tests.faults.soak_page import reliability

DOCS = Path(__file__).resolve().parents[1] / "docs"

CONFIGURATION = """\
# Configuration

Settings come from the file `streamfw.toml` in the working directory, from environment variables, or from arguments of
`App`. Most services need only the URL of their broker:

```toml
name = "shop"

[brokers.default]
url = "postgres://localhost/shop"
pool_size = 20

[subscribers.ship]  # the name of the handler
workers = 8
```

Each key also has a variable: `STREAMFW_` and the key's path in capitals, with `__` between the parts.

```sh
export STREAMFW_BROKERS__DEFAULT__URL=postgres://localhost/shop
export STREAMFW_SUBSCRIBERS__SHIP__WORKERS=8
```

Subscribers and publishes use the broker called `default` unless they name another. If it has no URL, an app refuses
to start a subscriber there, or to publish there. Test apps need no URL, and neither do publishes that
[only write to the outbox](../databases/outbox.md#an-app-that-only-stores-messages). A second broker is one more table,
such as `[brokers.db]` for a [store](../databases/store.md).

- In code, a URL may also be one of pydantic, such as a `PostgresDsn`. A URL or a password may be a `SecretStr`.
- Arguments of `App` override the environment, and the environment overrides the file. The app warns if its code
  overrides a variable's URL.
- Values are not expanded: with `http_token = "${{TOKEN}}"`, that text is the token. Set `STREAMFW_HTTP_TOKEN` instead.
- `STREAMFW_CONFIG` or `streamfw run --config` names another file.
- An unknown variable that begins with `STREAMFW_` stops the start. Those that Kubernetes sets for a service are
  ignored, and so are the usual ones of an image, such as `STREAMFW_VERSION`, `STREAMFW_HOME` and `STREAMFW_BUILD_DATE`.
- Times are in seconds, and sizes in bytes.
- In a variable, commas separate the items of a list.

## The app

{app}
## A subscriber

`[subscribers.HANDLER]` overrides these [options of the code](../handlers/options.md): {subscriber}.
With `enabled = false`, the subscriber does not run. An app without handlers ignores unknown names, also in `only`.

## Brokers

`[brokers.NAME]` has a `url`, whose scheme chooses the [kind of broker](../contents.md#brokers), and that broker's
options. Except in memory, an option can also stand in the URL's query: `sqlite:///shop.db?lease=10`. Do not put it
there if SQLAlchemy or redis-py shares the URL, because they refuse streamfw's options. In code, write
`App(broker=KafkaBroker(url, linger=0.01))`.

A broker passes no keyword arguments on to its client library, and takes no existing client, pool or `SSLContext`.
Kafka, RabbitMQ and NATS always verify a server's certificate, so give a self-signed one as `ca`. A `key` must have no
passphrase.

Unless a row names its brokers, it applies to all except SQLite and memory.

| key | meaning |
|---|---|
{common}
{brokers}"""
# The options that several brokers have. Their own tables leave these out.
COMMON = {
    "username": "Kafka, RabbitMQ (default `guest`), Redis and NATS: the user name.",
    "password": "replaces the password of the URL. It may be a token. In code it may be a function, sync or async, "
    'which is called for each login. `password_function = "module:function"` names such a function in the '
    "configuration: see [Managed servers](../brokers/managed-servers.md). On RabbitMQ, the default is `guest`.",
    "password_file": "a file with the password or token, which is read for each login.",
    "ca": "a PEM file with the certificates to trust, instead of the system's. On Postgres, put "
    "`sslrootcert` into the URL.",
    "cert, key": "PEM files with the client's certificate and its key. On Postgres, put "
    "`sslcert` and `sslkey` into the URL.",
    "connect_timeout": "seconds to wait for a new connection, 10 by default.",
    "max_body": "all brokers: the largest body that can be published, in bytes. [Size limits](size-limits.md#messages) "
    "has the defaults. On Postgres, a larger one that another program has inserted becomes a dead letter.",
    "lease": "databases, Redis and NATS: the longest outage, in seconds, that repeats no message; 30 by default. "
    "See [Leases](../operating/outages.md#leases).",
    "pool_size": "Postgres and MySQL: connections for transactional handlers, 10 by default.",
    "form": "Postgres and MySQL: [how messages are claimed](../brokers/postgres.md#leases-and-locks).",
    "password_refresh": "RabbitMQ and Redis: seconds until an open connection reads the password again, 60 by default.",
    "routes": "databases: maps queues or patterns to the `QueueTable` that their messages go into. Not in the URL.",
}
KAFKA_GROUPS = {
    "Connection and login": "sasl sasl_extensions client_id request_timeout metadata_age max_idle",
    "Topics": "create_topics partitions replication reply_topic",
    "Publishing": "compression partitioner linger max_request publish_timeout",
    "Reading and committing": "isolation fetch_wait commit_every commit_after commit_timeout open_limit window_limit",
    "Consumer groups": "session_timeout heartbeat rebalance_timeout rebalance_drain max_poll_interval static_member",
}


# -- configuration


def described(owner: type) -> dict[str, str]:
    """What the docstring's bullets say of each option."""
    text = inspect.cleandoc(owner.__doc__ or "")
    found: dict[str, str] = {}
    for bullet in re.findall(r"^- (`.+?(?:\n  .+)*)$", text, re.M):
        names, _, says = " ".join(bullet.split()).partition(": ")
        for name in re.findall(r"`(\w+)`", names):
            found[name] = says
    return found


def plain(annotation: Any) -> str:
    """A type as a reader of a table wants it."""
    if typing.get_origin(annotation) in (types.UnionType, typing.Union):
        return " or ".join(plain(one) for one in typing.get_args(annotation) if one is not types.NoneType)
    if isinstance(annotation, type) and not typing.get_args(annotation):
        return annotation.__name__
    if typing.get_origin(annotation) is Callable:
        return "function"
    if typing.get_origin(annotation) is Mapping:
        return f"table of {plain(typing.get_args(annotation)[1])}"
    if typing.get_origin(annotation) is typing.Literal:
        return ", ".join(f"`{value}`" for value in typing.get_args(annotation))
    return str(annotation).replace("typing.", "").replace(" | None", "").replace("NoneType", "none")


def row(name: str, annotation: Any, default: object, says: str) -> str:
    """An option. A type other than text is named if there is no default, and choices if the text lacks them."""
    kinds = plain(annotation)
    choices = re.findall(r"`[^`]+`", kinds)
    if not all(choice in says for choice in choices):
        says += f" One of {kinds}."
    if default is None or default is msgspec.NODEFAULT:
        shown = "none" if choices or kinds == "str" else f"none ({kinds})"
    else:
        shown = f"`{json.dumps(default, ensure_ascii=False)}`"
    return f"| `{name}` | {shown} | {says.replace('|', 'or')} |\n"


def options_table(rows: Iterable[str]) -> str:
    return f"| key | default | meaning |\n|---|---|---|\n{''.join(rows)}"


def struct_table(owner: type[msgspec.Struct], leave: tuple[str, ...] = ()) -> str:
    # mypy refuses `__init__` of a class in a variable, because a subclass may have another signature.
    says, hints = described(owner), typing.get_type_hints(owner)
    fields = [field for field in msgspec.structs.fields(owner) if field.name not in leave]
    return options_table(row(field.name, hints[field.name], field.default, says[field.name]) for field in fields)


def broker_tables(owner: type, settings: type[msgspec.Struct] | None) -> str:
    """The options of a broker. `settings` is what has the defaults where the constructor's are None."""
    kept = {} if settings is None else {field.name: field.default for field in msgspec.structs.fields(settings)}
    says, hints = described(owner), typing.get_type_hints(owner.__init__)  # type: ignore[misc]
    common = ", ".join(COMMON).split(", ")
    rows = {
        name: row(name, hints[name], kept.get(name, parameter.default), says[name])
        for name, parameter in inspect.signature(owner).parameters.items()
        if parameter.kind is parameter.KEYWORD_ONLY and name not in common
    }
    for name, default in (("connect_timeout", 10), ("lease", 30), ("pool_size", 10), ("password_refresh", 60)):
        if kept.get(name, default) != default:
            raise SystemExit(f"render_docs.py: COMMON has not the {name} of {owner.__name__}")
    if owner is not KafkaBroker:
        return options_table(rows.values())
    groups = [f"### {title}\n\n{options_table(map(rows.pop, names.split()))}" for title, names in KAFKA_GROUPS.items()]
    if rows:
        raise SystemExit(f"render_docs.py: add {', '.join(rows)} to KAFKA_GROUPS")
    return "\n".join(groups)


def configuration() -> str:
    sections = [
        f"## {title}\n\n{broker_tables(owner, settings)}"
        for title, owner, settings in (
            ("SQLite", SqliteBroker, SqliteSettings),
            ("Postgres", PostgresBroker, PostgresSettings),
            ("MySQL", MySqlBroker, MySqlSettings),
            ("Kafka", KafkaBroker, KafkaSettings),
            ("RabbitMQ", RabbitBroker, RabbitSettings),
            ("Redis", RedisBroker, RedisSettings),
            ("NATS", NatsBroker, NatsSettings),
            ("Memory", MemoryBroker, None),
        )
    ]
    return CONFIGURATION.format(
        app=struct_table(Settings, leave=("brokers", "subscribers", "_states_name")),
        subscriber=", ".join(f"`{name}`" for name in SubscriberSettings.__struct_fields__ if name != "enabled"),
        common="".join(f"| `{names.replace(', ', '`, `')}` | {says} |\n" for names, says in COMMON.items()),
        brokers="\n".join(sections),
    )


# -- brokers

BROKERS = """\
# Features of the brokers

## Features

The tables describe a subscriber of a plain queue, such as `@subscriber("orders")`, and the default options. "With a
store" means that the app needs a database as its [store](../databases/store.md). On Kafka without a store,
`transactional=True` uses Kafka's own transactions, which cover no database writes.

{provided}
{features}
The [shared reader](shared-reader.md) and the [SQS server](sqs-server.md) need Postgres.

## Other differences

Before you change the broker,
[check what would differ](../migrating/to-another-broker.md#checking-another-broker) for your app. See also the
[size limits](../reference/size-limits.md).

{differences}
Each broker's page has the [limits of its guarantees](../guarantees.md#limits-of-a-broker-or-feature).

## Memory

`memory://` keeps the [promises](../guarantees.md#promises-of-every-broker) of every broker, with these exceptions:

<!-- exceptions -->
<!-- /exceptions -->
"""
_POSTGRES, _MYSQL, _SQLITE = "postgres://example/shop", "mysql://user@example/shop", "sqlite:///shop.db"
_KAFKA, _RABBIT, _REDIS = "kafka://example", "amqp://example", "redis://example"
_ROLES: dict[str, Any] = {role: role for role in ("id", "attempts", "due", "key", "headers", "payload", "created")}
_LEASED: dict[str, Any] = _ROLES | {"leased_until": "leased_until"}
# The brokers of the page, each with its default options. A new back end needs only a line here.
KINDS: dict[str, Broker] = {
    "memory": MemoryBroker("memory://"),
    "SQLite": SqliteBroker(_SQLITE),
    "Postgres": PostgresBroker(_POSTGRES),
    "MySQL": MySqlBroker(_MYSQL),
    "Kafka": KafkaBroker(_KAFKA),
    "RabbitMQ": RabbitBroker(_RABBIT),
    "Redis": RedisBroker(_REDIS),
    "NATS": NatsBroker("nats://example"),
}
# The forms that the tables of exceptions name: a broker and a source object.
FORMS: dict[str, tuple[Broker, object]] = {
    "memory": (KINDS["memory"], None),
    "SQLite": (KINDS["SQLite"], None),
    "Postgres, leases": (KINDS["Postgres"], None),
    "Postgres, row locks": (PostgresBroker(_POSTGRES, form="rowlock"), None),
    "Postgres, advisory locks": (PostgresBroker(_POSTGRES, form="advisory"), None),
    "MySQL, leases": (KINDS["MySQL"], None),
    "MySQL, row locks": (MySqlBroker(_MYSQL, form="rowlock"), None),
    "own tables, leases": (KINDS["Postgres"], QueueTable("job", **_LEASED)),
    "own tables, row locks": (KINDS["Postgres"], QueueTable("job", form="rowlock", **_ROLES)),
    "own tables, advisory locks": (KINDS["Postgres"], QueueTable("job", form="advisory", **_ROLES)),
    "`Wal`": (KINDS["Postgres"], Wal("orders")),
    "`Shared(Log)`": (KINDS["Postgres"], Shared(Log("orders"))),
    "`Shared(Topic)`": (KINDS["Kafka"], Shared(Topic("orders"), store="db")),
    "Kafka": (KINDS["Kafka"], None),
    "RabbitMQ, quorum queues": (KINDS["RabbitMQ"], None),
    "RabbitMQ, classic queues": (KINDS["RabbitMQ"], RabbitQueue("orders", type="classic")),
    "RabbitMQ, streams": (KINDS["RabbitMQ"], Stream("orders", store=MemoryOffsets())),
    "Redis": (KINDS["Redis"], None),
    "Redis, `Channel`": (KINDS["Redis"], Channel("orders")),
}
FORMS |= {kind: (broker, None) for kind, broker in KINDS.items() if (broker, None) not in FORMS.values()}
_ONE_PERMIT = types.SimpleNamespace(total=1, by_key=False)
# The options that add exceptions to a form. Each has a broker, a source object, and options of the subscription.
OPTIONS: dict[str, tuple[Broker, object, dict[str, Any]]] = {
    "RabbitMQ without declarations, with `retry=False`, or on a temporary queue": (
        RabbitBroker(_RABBIT, declare="passive"),
        None,
        {},
    ),
    "RabbitMQ, ordered quorum queues with a delivery limit of 20": (
        RabbitBroker(_RABBIT, delivery_limit=20),
        None,
        {"ordered_by": "key"},
    ),
    "own tables": (KINDS["Postgres"], QueueTable("job", id="id", form="advisory"), {}),
    "NATS without a `bucket`": (NatsBroker("nats://example", bucket=""), None, {}),
    "`NatsConsumer`": (KINDS["NATS"], NatsConsumer("orders", stream="shop", durable="ship"), {}),
    '`ordered_by="partition"`': (KINDS["Kafka"], None, {"ordered_by": "partition"}),
    "Kafka with `transactional=True`": (KINDS["Kafka"], None, {"transactional": True}),
    "a `Limit` over all processes": (KINDS["SQLite"], None, {"workers": 2, "permits": _ONE_PERMIT}),
}
# The form of classic queues needs a source object, and this exception comes from the source object.
PLACES_INSTEAD = {("groups", "RabbitMQ, classic queues"): "`RabbitQueue`"}
# The page that lists the exceptions of each form or option, by the beginning of its name.
PAGES_OF_EXCEPTIONS = {
    "brokers/features.md": ("memory",),
    "brokers/postgres.md": ("Postgres",),
    "brokers/mysql.md": ("MySQL",),
    "brokers/kafka.md": ("Kafka", 'ordered_by="partition"'),
    "brokers/rabbitmq.md": ("Rabbit",),
    "brokers/redis.md": ("Redis",),
    "brokers/nats.md": ("NATS", "NatsConsumer"),
    "brokers/shared-reader.md": ("Shared",),
    "changes/subscribing.md": ("Wal",),
    "databases/own-tables.md": ("own tables",),
    "handlers/rate-and-concurrency-limits.md": ("a `Limit`",),
}
# The rows that depend on the contracts which a broker offers.
STORE_CONTRACTS = (Transactions, SqlStore, MarkStore, RelayStore, TrackedStore, ScheduleStore, RateStore)


def require_all_brokers() -> None:
    """Stop if a broker in the entry points of pyproject.toml is missing in `KINDS`."""
    project = tomllib.loads((DOCS.parent / "pyproject.toml").read_text())["project"]
    listed = {type(broker) for broker in KINDS.values()}
    for scheme, value in project["entry-points"]["streamfw.brokers"].items():
        if EntryPoint(scheme, value, "streamfw.brokers").load() not in listed:
            raise SystemExit(f"render_docs.py: add the broker of {scheme}:// to KINDS")


DECLARED = {
    "`transactional=True`": subscriber("orders", transactional=True),
    "`@every`, `@cron`": every(hours=1),
    "`Limit` over all processes": subscriber("orders", limit=Limit(1)),
    "`Limit` with `ordered_by=`": subscriber("orders", limit=Limit(1), ordered_by="key"),
    "`Limit` per key": subscriber("orders", limit=Limit(1, by="key")),
}


def supported_on(url: str, store: str | None) -> dict[str, bool]:
    """Whether each feature works, as the build of an app decides it."""
    brokers, found = {"default": url} | ({store: "postgres://store/shop"} if store else {}), {}
    for name, declare in DECLARED.items():

        async def handle(message: Message) -> None: ...

        try:
            App(declare(handle), name="shop", brokers=brokers, store=store).build()
            found[name] = True
        except ExceptionGroup:
            found[name] = False
    built = App(brokers=brokers, store=store).build()
    calls = supported_calls(built.brokers["default"], built.publish_paths["default"].waiting is not None)
    return found | {f"`{name.replace(', ', '`, `')}`": works for name, works in calls.items()}


def provided(broker: Broker) -> dict[str, str | bool]:
    """The column of one broker in the table of features: whether each works, and whether it needs a store."""
    alone, stored = supported_on(broker.url, None), supported_on(broker.url, "db")
    cells: dict[str, str | bool] = dict(alone)
    for name, works in stored.items():
        if works and not cells[name]:
            cells[name] = "with a store"
    if not cells["`priority=`"] and (option := broker.capabilities.priorities_option):
        cells["`priority=`"] = f"with `{option}`"
    return cells


def features(broker: Broker) -> dict[str, str | bool]:
    """The column of one broker."""
    can = broker.capabilities_of(Subscription("orders"))
    retries = f"from {can.retry_after:g} s on" if can.retry_after else True
    return {
        "retries wait in the broker": retries if can.retry else False,
        "ordering over all processes": ", ".join(sorted(can.ordered_by)) or False,
        "can be a store": offered(broker, STORE_CONTRACTS),
    }


def offered(broker: Broker, contracts: Iterable[Any]) -> str | bool:
    """Whether a broker offers all of these contracts, some, or none."""
    answers = set(map(broker.offers, contracts))
    return "in part" if len(answers) > 1 else answers.pop()


def markdown_table(head: list[str], rows: list[list[str]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in (head, ["---"] * len(head), *rows))


def in_effect(broker: Broker, source: object, **options: Any) -> list[Exemption]:
    """The exceptions of a subscriber whose reasons `streamfw check` shows."""
    subscription = Subscription("orders", source=source, attempts=3, **options)
    shown = exceptions_of(broker, subscription).values()
    return [one for one in exemptions_for(broker, subscription) if one.reason in shown]


def forms_by_exception() -> dict[Exemption, dict[str, str]]:
    """The forms that have each exception, with words for those that have it only if ordered, or only if not."""
    found: dict[Exemption, dict[str, str]] = {}
    for name, (broker, source) in FORMS.items():
        can = broker.capabilities_of(Subscription("orders", source=source, ordered_by="key", attempts=3))
        plain = ordered = in_effect(broker, source)
        if "key" in can.ordered_by and "row locks" not in name:
            ordered = in_effect(broker, source, ordered_by="key")
        for one in (*plain, *ordered):
            condition = " (unordered)" if one in plain else " (ordered)"
            found.setdefault(one, {})[name] = "" if one in plain and one in ordered else condition
    return found


def places_of(forms: Mapping[str, str]) -> list[str]:
    """The names of forms with their conditions. All forms of a kind are named as that kind."""
    places = []
    for name, condition in forms.items():
        kind = name.partition(",")[0]
        whole = kind not in FORMS and all(forms.get(form) == condition for form in FORMS if form.startswith(kind))
        places.append((kind if whole else name) + condition)
    return list(dict.fromkeys(places))


def places_by_exception() -> dict[Exemption, list[str]]:
    """The forms and options that have each exception, in the order of the promises."""
    places = {one: places_of(forms) for one, forms in forms_by_exception().items()}
    of_options: dict[Exemption, list[str]] = {}
    for name, (broker, source, options) in OPTIONS.items():
        for one in in_effect(broker, source, **options):
            if one not in places:
                of_options.setdefault(one, []).append(name)
    places |= of_options
    return {
        one: [PLACES_INSTEAD.get((one.promises[0], place), place) for place in places[one]]
        for one in sorted(places, key=lambda one: list(PROMISES).index(one.promises[0]))
    }


def page_of(place: str) -> str:
    """The page that lists the exceptions of a form or an option."""
    for page, beginnings in PAGES_OF_EXCEPTIONS.items():
        if place.strip("`").startswith(beginnings):
            return page
    raise SystemExit(f"render_docs.py: add {place} to PAGES_OF_EXCEPTIONS")


def exception_tables() -> dict[str, str]:
    """The table of exceptions of each page."""
    rows: dict[str, list[list[str]]] = {page: [] for page in PAGES_OF_EXCEPTIONS}
    for one, places in places_by_exception().items():
        for page in dict.fromkeys(map(page_of, places)):
            where = "; ".join(place for place in places if page_of(place) == page)
            rows[page].append([where, ", ".join(map(title_of, one.promises)), one.reason])
    head = ["where", "does not keep", "instead"]
    return {page: markdown_table(head, sorted(body, key=lambda row: row[0].strip("`"))) for page, body in rows.items()}


def by_broker(column_of: Callable[[Broker], dict[str, str | bool]]) -> str:
    """A table with a column for each broker. Brokers with equal columns share one, and so do equal rows."""
    heads: dict[tuple[tuple[str, str | bool], ...], list[str]] = {}
    for kind, broker in KINDS.items():
        heads.setdefault(tuple(column_of(broker).items()), []).append(kind)
    rows: dict[tuple[str, ...], list[str]] = {}
    for row in zip(*heads, strict=True):
        cells = tuple("yes" if cell is True else cell or "no" for _, cell in row)
        rows.setdefault(cells, []).append(row[0][0])
    body = [["<br>".join(names), *cells] for cells, names in rows.items()]
    return markdown_table(["feature", *(", ".join(names) for names in heads.values())], body)


def places_by_behaviour(subject: str) -> dict[str, list[str]]:
    """The brokers that differ from the usual behaviour in a subject, by their phrases."""
    found: dict[str, list[str]] = {}
    orders: dict[str, Order | None] = {"": None, ", ordered": "key"}
    for kind, broker in KINDS.items():
        said = {USUAL_BEHAVIOUR[subject], None}
        for ending, order in orders.items():
            words = differences(broker, Subscription("orders", ordered_by=order)).get(subject)
            if words is not None and words not in said:
                said.add(words)
                found.setdefault(words, []).append(kind + ending)
    return found


def process_rows() -> list[list[str]]:
    """How many processes of a group can work on each broker."""
    places = places_by_behaviour("processes") | {USUAL_BEHAVIOUR["processes"]: ["the others"]}
    return [["; ".join(where), words] for words, where in places.items()]


def with_table(page: str, marker: str, table: str) -> str:
    """Return a page with this table between the comments `marker` and `/marker`."""
    start = page.index(f"<!-- {marker} -->")
    end = page.index(f"<!-- /{marker} -->")
    return f"{page[:start]}<!-- {marker} -->\n\n{table}\n{page[end:]}"


def guarantees_page() -> str:
    promises = markdown_table(["promise", "meaning"], [[title_of(name), says] for name, says in PROMISES.items()])
    return with_table((DOCS / "guarantees.md").read_text(), "promises", promises)


def brokers_page() -> str:
    require_all_brokers()
    return BROKERS.format(
        provided=by_broker(provided),
        features=by_broker(features),
        differences=markdown_table(["where", "processes of a group"], process_rows()),
    )


# -- command line

CLI = """\
# Command line

The command `streamfw` needs the extra `cli`. `streamfw COMMAND --help` explains each option. The exit code is 0 for
success, 1 for an error, 2 for a wrong command line, and 130 after a second signal.
`streamfw --install-completion` adds completion to your shell.

Most commands use the broker of the [configuration](configuration.md). Two options choose another:

- `--broker URL` replaces the configured broker.
- `--app MODULE:APP` uses the brokers and queues of an app.

If you give both, the command works on the app's queues at that URL. `fire`, `jobs`, `pause` and `resume` still use the
app's store.

`STREAMFW_APP=shop:app` stands for `--app`, and for the argument `MODULE:APP`. It does not count if the command line
names an app or has `--broker`. `--app ""` names no app.

The usage lines below leave out these two options, but a line with `MODULE:APP` is complete.
{neither} take neither option.
`postgres wal` and `postgres reshard` need `--app`. So does `fire`, except in a Django project with tasks.

Where a command has them, `--json` prints JSON, `--yes` skips the confirmation, and `--plan` prints the SQL without
running it.

A package can [add commands](../project/command-plugins.md).
"""


def commands(group: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Each command that does something, with the words that call it."""
    for name, command in getattr(group, "commands", {}).items():
        if not command.hidden:
            if getattr(command, "invoke_without_command", True):
                yield f"{path} {name}", command
            yield from commands(command, f"{path} {name}")


def markdown(help_text: str | None) -> str:
    """Help as Markdown: its paragraphs on one line each, and without anything that would be read as HTML."""
    text = "\n\n".join(" ".join(part.split()) for part in (help_text or "").split("\n\n"))
    return re.sub(r"`[^`]*`|[<*]", lambda found: {"<": "&lt;", "*": "\\*"}.get(found[0], found[0]), text)


def usage(one: Any) -> str:
    """How an argument or option is typed."""
    name = re.sub(r"^\[(.*)\]$", r"\1", one.metavar or one.name.upper())
    if one.param_type_name == "option":
        name = one.opts[0] if one.is_flag else f"{one.opts[0]}={name}"
    return name if one.required else f"[{name}]"


def cli() -> str:
    """Each command with its arguments, its options and the first paragraph of its help."""
    sections, neither = [], []
    for path, command in commands(typer.main.get_command(make_program()), "streamfw"):
        title = path.partition(" ")[2]
        shown = [one for one in command.params if not one.hidden]
        where = [one for one in shown if one.opts[0] in ("--broker", "--app", "app")]
        if not where:
            neither.append(f"`{title}`")
        elif sorted(one.opts[0] for one in where if not one.required) == ["--app", "--broker"]:
            shown = [one for one in shown if one not in where]
        says = markdown(command.help).partition("\n\n")[0]
        sections.append(f"## {title}\n\n`{' '.join([path, *map(usage, shown)])}`\n\n{says}\n")
    return "\n".join([CLI.format(neither=" and ".join(neither)), *sections])


def pages() -> Iterator[tuple[Path, str]]:
    """Each rendered page and its text."""
    yield DOCS / "reference/configuration.md", configuration()
    yield DOCS / "guarantees.md", guarantees_page()
    for page, table in exception_tables().items():
        text = brokers_page() if page == "brokers/features.md" else (DOCS / page).read_text()
        yield DOCS / page, with_table(text, "exceptions", table)
    yield DOCS / "reference/cli.md", cli()
    results = DOCS / "project/reliability/results.json"
    yield DOCS / "project/reliability/README.md", reliability(json.loads(results.read_text()))


def main() -> int:
    stale = [path for path, text in pages() if not path.exists() or path.read_text() != text]
    if "--check" in sys.argv:
        for path in stale:
            print(f"{path} is not up to date: make docs", file=sys.stderr)
        return int(bool(stale))
    for path, text in pages():
        path.write_text(text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
