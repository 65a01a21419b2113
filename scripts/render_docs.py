"""Render the pages that come from code and results: docs/configuration.md, brokers.md, cli.md and reliability/.

`--check` writes nothing and ends with 1 where a page is not up to date.
"""

from __future__ import annotations

import inspect
import json
import re
import sys
import tomllib
import types
import typing
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import Any

import msgspec
import typer

from streamfw import App, Limit, Message, Shared, every, subscriber
from streamfw.administration import Administration
from streamfw.broker import Broker, Order, Subscription
from streamfw.cli.calls import REFUSED, providers
from streamfw.cli.commands import make_program
from streamfw.config.settings import Settings, SubscriberSettings
from streamfw.inbox.marks import MarkStore
from streamfw.limit import RateStore
from streamfw.memory.broker import MemoryBroker
from streamfw.observe.differences import DIFFERENCES, USUAL
from streamfw.observe.promises import EXCEPTIONS, PROMISES, Exemption, Facts, exceptions
from streamfw.outbox.relay_registry import RelayStore
from streamfw.outbox.tracked_messages import TrackedStore
from streamfw.scheduling.store import ScheduleStore
from streamfw.shared.contracts import JournalStore, Logs
from streamfw.sqs.contracts import SqsStore
from streamfw.store.sql import SqlStore
from streamfw.store.transactions import Transactions
from streamfw_kafka import KafkaBroker, Topic
from streamfw_kafka.settings import Settings as KafkaSettings
from streamfw_mysql import MySqlBroker
from streamfw_mysql.settings import Settings as MySqlSettings
from streamfw_postgres import Log, PostgresBroker, QueueTable, Wal
from streamfw_postgres.settings import Settings as PostgresSettings
from streamfw_rabbit import MemoryOffsets, RabbitBroker, RabbitQueue, Stream
from streamfw_rabbit.settings import Settings as RabbitSettings
from streamfw_redis import Channel, RedisBroker
from streamfw_redis.settings import Settings as RedisSettings
from streamfw_sqlite import SqliteBroker
from streamfw_sqlite.settings import Settings as SqliteSettings

DOCS = Path(__file__).resolve().parents[1] / "docs"

CONFIGURATION = """\
# Configuration

Arguments of `App` override the environment. The environment overrides `streamfw.toml`, and the file overrides the
defaults. The file is in the working directory, or `STREAMFW_CONFIG` or `streamfw run --config` names it. Errors name
the path of each wrong key, and are reported together. The name of a variable is `STREAMFW_` and the path in capitals,
with `__` between its parts. Times are in seconds and sizes in bytes. This page is rendered from the code.

Without a URL, the broker `default` is memory, and the app warns.
The [log at the start](running.md#the-log-at-the-start) says where each URL comes from.

`password_function = "module:function"` names a function for `password`; see [Managed servers](hosting.md).
"""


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


def row(path: str, annotation: Any, default: object, says: str) -> str:
    shown = "" if default in ({}, inspect.Parameter.empty) else f"`{json.dumps(default, ensure_ascii=False)}`"
    kinds = plain(annotation).replace("|", "or")
    return f"| `{path}` | {kinds} | {shown.replace('null', 'none')} | {says.replace('|', 'or')} |"


TABLE = "| key | type | default | what it is |\n|---|---|---|---|"


def struct_rows(owner: type[msgspec.Struct], prefix: str, leave: tuple[str, ...] = ()) -> Iterator[str]:
    says = described(owner)
    hints = typing.get_type_hints(owner)
    for field in msgspec.structs.fields(owner):
        if field.name in leave:
            continue
        default = field.default if field.default is not msgspec.NODEFAULT else {}
        yield row(f"{prefix}{field.name}", hints[field.name], default, says[field.name])


def broker_rows(owner: type, settings: type[msgspec.Struct] | None = None) -> Iterator[str]:
    """The options of a broker. `settings` is what has the defaults where the constructor's are None."""
    kept = {} if settings is None else {field.name: field.default for field in msgspec.structs.fields(settings)}
    says = described(owner)
    hints = typing.get_type_hints(owner.__init__)  # type: ignore[misc]
    yield row("brokers.NAME.url", str, inspect.Parameter.empty, "where it is, and which kind it is (by the scheme)")
    for parameter in inspect.signature(owner).parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY:
            default = kept.get(parameter.name, parameter.default)
            yield row(f"brokers.NAME.{parameter.name}", hints[parameter.name], default, says[parameter.name])


def configuration() -> str:
    parts = [CONFIGURATION, "## The app\n", TABLE]
    parts += struct_rows(Settings, "", leave=("brokers", "subscribers"))
    parts += ["\n## A subscriber, by the name of its handler\n", TABLE]
    parts += struct_rows(SubscriberSettings, "subscribers.NAME.")
    for title, owner, settings in (
        ("A broker: `sqlite://`", SqliteBroker, SqliteSettings),
        ("A broker: `postgres://`, `postgres+embedded://`", PostgresBroker, PostgresSettings),
        ("A broker: `kafka://`, `kafka+tls://`", KafkaBroker, KafkaSettings),
        ("A broker: `amqp://`, `amqps://`", RabbitBroker, RabbitSettings),
        ("A broker: `mysql://`, `mariadb://`", MySqlBroker, MySqlSettings),
        ("A broker: `redis://`, `rediss://`", RedisBroker, RedisSettings),
        ("A broker: `memory://`", MemoryBroker, None),
    ):
        parts += [f"\n## {title}\n", TABLE, *broker_rows(owner, settings)]
    parts.append("\n`NAME` is `default` for the broker that subscribers use unless they name another.\n")
    return "\n".join(parts)


# -- brokers

BROKERS = """\
# Brokers

Every broker keeps the same promises, without and with an order, apart from the exceptions below. `streamfw check` shows
both for your own subscribers. This page is rendered from the code.

## Promises

{promises}
[Outcomes, order, batches and limits](handlers.md) have no exceptions: a broker keeps them, or refuses them at build.
Where a message that kills its process comes for ever, it makes no other message a dead letter either.

## Exceptions

{exceptions}
## Features

Each cell says who provides a feature, for a plain name and the default options:

- **broker**: the broker itself.
- **store**: the app's [store](store.md). Without one, the feature is refused.
- **store, or broker**: the store if the app has one on another broker, and otherwise the broker.
- **no**: it is refused at build, or at the call that asks for it.

A source object or an option can change a cell, and the page of the broker says how.

{provided}
The rest is the same with a store and without:

{features}
## Other differences

These hold for plain names and the default options. `streamfw check --broker URL` lists those that a move would change,
with the promises and features above.

{differences}"""
_POSTGRES, _MYSQL, _SQLITE = "postgres://example/shop", "mysql://user@example/shop", "sqlite:///shop.db"
_KAFKA, _RABBIT, _REDIS = "kafka://example", "amqp://example", "redis://example"
_ROLES: dict[str, Any] = {role: role for role in ("id", "attempts", "due", "key", "headers", "payload")}
_LEASED: dict[str, Any] = _ROLES | {"leased_until": "leased_until"}
# The forms that the table of exceptions names: a broker and a source object.
FORMS: dict[str, tuple[Broker, object]] = {
    "memory": (MemoryBroker("memory://"), None),
    "SQLite": (SqliteBroker(_SQLITE), None),
    "Postgres, leases": (PostgresBroker(_POSTGRES), None),
    "Postgres, row locks": (PostgresBroker(_POSTGRES, form="rowlock"), None),
    "Postgres, advisory locks": (PostgresBroker(_POSTGRES, form="advisory"), None),
    "MySQL, leases": (MySqlBroker(_MYSQL), None),
    "MySQL, row locks": (MySqlBroker(_MYSQL, form="rowlock"), None),
    "own tables, leases": (PostgresBroker(_POSTGRES), QueueTable("job", **_LEASED)),
    "own tables, row locks": (PostgresBroker(_POSTGRES), QueueTable("job", form="rowlock", **_ROLES)),
    "own tables, advisory locks": (PostgresBroker(_POSTGRES), QueueTable("job", form="advisory", **_ROLES)),
    "`Wal`": (PostgresBroker(_POSTGRES), Wal("orders")),
    "`Shared(Log)`": (PostgresBroker(_POSTGRES), Shared(Log("orders"))),
    "`Shared(Topic)`": (KafkaBroker(_KAFKA), Shared(Topic("orders"), store="db")),
    "Kafka": (KafkaBroker(_KAFKA), None),
    "RabbitMQ, quorum queues": (RabbitBroker(_RABBIT), None),
    "RabbitMQ, classic queues": (RabbitBroker(_RABBIT), RabbitQueue("orders", type="classic")),
    "RabbitMQ, streams": (RabbitBroker(_RABBIT), Stream("orders", store=MemoryOffsets())),
    "Redis": (RedisBroker(_REDIS), None),
    "Redis, `Channel`": (RedisBroker(_REDIS), Channel("orders")),
}
KINDS = {"memory": "memory", "sqlite": "SQLite", "postgres": "Postgres", "mysql": "MySQL", "kafka": "Kafka"}
KINDS |= {"amqp": "RabbitMQ", "redis": "Redis", USUAL: "the others"}
CONTRACTS = {
    "`status`, `peek`, `dlq`, `forget`": Administration,
    "store for `transactional=NAME`": Transactions,
    "store for ORM sessions and shared commits": SqlStore,
    "store for an inbox": MarkStore,
    "store for the outboxes of several apps": RelayStore,
    "store for `Tracked`": TrackedStore,
    "store for schedules": ScheduleStore,
    "store for rates": RateStore,
    "logs for the shared reader": Logs,
    "store for the shared reader": JournalStore,
    "store for the SQS server": SqsStore,
}


def brokers() -> Iterator[Broker]:
    """One broker for each class in the entry points of pyproject.toml. Constructing it does no I/O."""
    project = tomllib.loads((DOCS.parent / "pyproject.toml").read_text())["project"]
    schemes: dict[str, str] = {}
    for scheme, value in project["entry-points"]["streamfw.brokers"].items():
        schemes.setdefault(value, scheme)
    for value, scheme in schemes.items():
        factory = EntryPoint(scheme, value, "streamfw.brokers").load()
        for place in ("example", "example/shop", "/shop.db", "user@example/shop"):
            with suppress(ValueError):
                yield factory(f"{scheme}://{place}")
                break
        else:
            raise SystemExit(f"render_docs.py knows no example of a {scheme}:// URL")


DECLARED = {
    "`transactional=True`": subscriber("orders", transactional=True),
    "`@every`, `@cron`": every(hours=1),
    "`Limit` over all processes": subscriber("orders", limit=Limit(1)),
    "the same with `ordered_by=`": subscriber("orders", limit=Limit(1), ordered_by="key"),
    "`Limit` per key": subscriber("orders", limit=Limit(1, by="key")),
}


def providers_on(url: str, store: str | None) -> dict[str, str]:
    """Who provides each feature, as the build of an app decides it."""
    brokers, found = {"default": url} | ({store: "postgres://store/shop"} if store else {}), {}
    for name, declare in DECLARED.items():

        async def handle(message: Message) -> None: ...

        try:
            one = App(declare(handle), name="shop", brokers=brokers, store=store).build().subscribers[0]
            found[name] = "store" if one.from_store else "broker"
        except ExceptionGroup:
            found[name] = REFUSED
    built = App(brokers=brokers, store=store).build()
    calls = providers(built.brokers["default"], built.publish_paths["default"].waiting is not None)
    return found | {f"`{name.replace(', ', '`, `')}`": who for name, who in calls.items()}


def provided(broker: Broker) -> dict[str, str | bool]:
    """The column of one broker in the table of providers."""
    alone, stored = providers_on(broker.url, None), providers_on(broker.url, "db")
    cells: dict[str, str | bool] = {
        name: who if alone[name] in (who, REFUSED) else "store, or broker" for name, who in stored.items()
    }
    if cells["`priority=`"] == REFUSED and (option := broker.capabilities.priorities_option):
        cells["`priority=`"] = f"broker, with `{option}`"
    return cells


def features(broker: Broker) -> dict[str, str | bool]:
    """The column of one broker."""
    can = broker.capabilities_of(Subscription("orders"))
    retries = f"in the broker{f' from {can.retry_after:g} s on' if can.retry_after else ''}"
    return {
        "messages before the first group are kept": can.kept,
        "retries wait": retries if can.retry else "in the process",
        "a crash counts as an attempt": can.attempts == "durable" and not isinstance(broker, MemoryBroker),
        "dead letters": "in one step" if can.dead_letter else "copy, then settle",
        "order over all processes": ", ".join(sorted(can.ordered_by)) or False,
        **{name: broker.offers(contract) for name, contract in CONTRACTS.items()},
    }


def markdown_table(head: list[str], rows: list[list[str]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in (head, ["---"] * len(head), *rows))


def places_of(exception: Exemption) -> Iterator[str]:
    """The forms for which this exception gives a reason."""
    for name, (broker, source) in FORMS.items():
        applies: dict[Order | None, bool] = {}
        for order in (None, "key"):
            subscription = Subscription("orders", source=source, ordered_by=order, attempts=3)
            can = broker.capabilities_of(subscription)
            if order is None or (order in can.ordered_by and "row locks" not in name):
                applies[order] = exception.reason in exceptions(Facts(broker.url, subscription, can)).values()
        if all(applies.values()):
            yield name
        elif any(applies.values()):
            yield f"{name} ({'without' if applies[None] else 'with'} an order)"


def by_broker(column_of: Callable[[Broker], dict[str, str | bool]]) -> str:
    """A table with a column for each broker."""
    columns = {f"`{broker.url.partition(':')[0]}://`": column_of(broker) for broker in brokers()}
    rows = []
    for name in next(iter(columns.values())):
        cells = [column[name] for column in columns.values()]
        rows.append([name, *("yes" if cell is True else cell or "no" for cell in cells)])
    return markdown_table(["feature", *columns], rows)


def differences() -> Iterator[list[str]]:
    """The rows of the other differences."""
    for subject, places in DIFFERENCES.items():
        for number, words in enumerate(dict.fromkeys(places.values())):
            where = [re.sub(r"^\w+", lambda kind: KINDS[kind[0]], one) for one in places if places[one] == words]
            yield ["" if number else subject, "; ".join(where), words]


def brokers_page() -> str:
    exempt = [[", ".join(one.promises), one.where or "; ".join(places_of(one)), one.reason] for one in EXCEPTIONS]
    return BROKERS.format(
        promises=markdown_table(["promise", "meaning"], [list(promise) for promise in PROMISES.items()]),
        exceptions=markdown_table(["promises", "where", "instead"], [row for row in exempt if row[1]]),
        provided=by_broker(provided),
        features=by_broker(features),
        differences=markdown_table(["subject", "where", "behaviour"], list(differences())),
    )


# -- command line

CLI = """\
# Command line

`streamfw` needs the extra `cli`: `pip install '.[cli]'`. [Running in production](running.md) shows the commands at
work, and a package can [add its own](commands.md). This page is rendered from the commands.

The exit code is 0 for success, 1 for an error, 2 for wrong syntax of the command, and 130 after a second signal.
`streamfw --version` shows the version, and `streamfw --install-completion` adds completion to your shell.
Many commands take these options:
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


def parameter(one: Any) -> tuple[str, str]:
    """How an argument or option is typed, and its row in a table."""
    name = one.metavar or one.name.upper()
    if one.param_type_name == "option":
        name = ", ".join(one.opts + one.secondary_opts) + ("" if one.is_flag else f" {name}")
    says = markdown(one.help).replace("|", "or")
    if one.default not in (None, False, "", (), []) and one.show_default is True and not one.required:
        says += f" Default: `{one.default}`."
    return re.sub(r"^\[(.*)\]$", r"\1", name), says.strip()


def parameters_table(rows: list[tuple[str, str]]) -> str:
    lines = [f"| `{name.replace('|', '` or `')}` | {says} |\n" for name, says in rows]
    return f"| argument or option | meaning |\n|---|---|\n{''.join(lines)}"


def cli() -> str:
    found = dict(commands(typer.main.get_command(make_program()), "streamfw"))
    uses = Counter(parameter(one) for command in found.values() for one in command.params)
    common = [row for row, count in uses.items() if count >= 10]
    parts = [CLI, parameters_table(common)]
    for path, command in found.items():
        given = [(parameter(one), one.required) for one in command.params if not one.hidden]
        words = [name if required else f"[{name}]" for (name, _), required in given]
        usage = [path]
        for word in words:
            if len(usage[-1]) + len(word) >= 80:
                usage.append("   ")
            usage[-1] += f" {word}"
        parts += [f"## {path.partition(' ')[2]}\n", "```text", *usage, "```\n", f"{markdown(command.help)}\n"]
        if own := [row for row, _ in given if row not in common]:
            parts.append(parameters_table(own))
    return "\n".join(parts)


# -- reliability

RELIABILITY = """\
# Reliability

Each guarantee is tested on a real server, while processes are killed and connections broken. At the end, the ids of
published and handled messages are compared. `make soak` runs the suites, and this page is rendered from their
[results](results.json).

| guarantee | tested on | faults | messages | lost | duplicates |
|---|---|---|--:|--:|--:|
{table}

## Method

A *duplicate* is a second delivery with a known cause: before the first settlement was durable, its process was killed,
was suspended beyond its lease or session, or could not reach the server. A publish, retry or dead letter that was
repeated after a lost answer is one too. Any other duplicate, and any lost message, fails the suite. Suites with
transactional handlers count committed effects. A dash means that a suite compares only the final state.

A kill is a SIGKILL. In an *outage*, the server is killed or stopped. A *silent* server is frozen, or the network drops
its packets. *Poison* is a message that kills its process. The servers sync to disk, except Kafka, which leaves that to
the system by default. The suite of RabbitMQ also fails if a channel ends without a fault, a key is out of order, health
does not show an outage, or a subscriber handles nothing within five seconds after the server is back.

## Runs

`make soak ARGS='--only NAME'` repeats one suite.

{runs}
"""
# The rows of the table: a guarantee, where it is tested, and the suites whose results are added up.
GUARANTEES = {
    "At least once": {
        "SQLite": ["sqlite"],
        "Postgres, leases": ["postgres-lease-kills", "postgres-lease-cuts"],
        "Postgres, row locks": ["postgres-rowlock-kills", "postgres-rowlock-cuts"],
        "Postgres, own tables": ["own-tables"],
        "MySQL": ["mysql"],
        "Kafka, one server": ["kafka-rebalances", "kafka-cuts"],
        "Kafka, three servers": ["kafka-coordinator", "kafka-node-loss"],
        "RabbitMQ": ["rabbit-cuts"],
        "Redis": ["redis"],
    },
    "Order by key": {"Postgres": ["postgres-order"], "Kafka": ["kafka-order"], "shared reader": ["shared-reader"]},
    "Exactly once": {
        "Postgres": ["postgres-outages", "postgres-chores"],
        "changes with an inbox": ["postgres-wal"],
        "Kafka to Kafka": ["kafka-transactions"],
        "outbox, Kafka, inbox": ["exactly-once-kafka"],
        "outbox, RabbitMQ, inbox": ["exactly-once-rabbit"],
    },
    "Poison harms no others": {"Postgres": ["postgres-lease-poison", "postgres-rowlock-poison"]},
    "Deploys lose nothing": {"Postgres": ["operations"]},
    "Features work together": {"random services": ["combinations"]},
    "Your tables stay intact": {"own tables": ["own-table-shapes"], "changes of tables": ["postgres-wal-tables"]},
    "Gaps in a log are reported": {"changes of tables": ["postgres-wal-operators"]},
    "Events equal Debezium's": {"capture": ["debezium"]},
}
# The suites' names of faults, in one vocabulary. The first pattern that matches counts. None: it is no fault.
FAULTS = {
    "cases|firings": None,
    "stood still|suspended": "processes suspended",
    "members": "joins and leaves",
    "(server|node|coordinator)s? (killed|restarted|away)": "server outages",
    "frozen|swallowed": "silent servers",
    "connections|backend|sessions|channel": "connections cut",
    "SIGHUP|SIGTERM|reload": "reloads and restarts",
    "table locked": "tables locked",
    "memory alarm": "memory alarms",
    "queue deleted": "queues deleted",
}


def _faults(totals: list[dict[str, Any]]) -> str:
    counts = Counter({"processes killed": sum(total.get("kills", 0) for total in totals)})
    for total in totals:
        counts["generated tables"] += total.get("tables", 0)
        for name, count in total.get("faults", {}).items():
            if kind := next((kind for pattern, kind in FAULTS.items() if re.search(pattern, name)), name):
                counts[kind] += count
    return "<br>".join(f"{count:,} {kind}" for kind, count in counts.items() if count) or "none"


def _figures(total: dict[str, Any]) -> Iterator[str]:
    """What some suites have measured besides."""
    if causes := total.get("duplicates_by_cause"):
        yield "duplicates by cause: " + ", ".join(f"{cause} {count:,}" for cause, count in causes.items())
    if (kills := total.get("repeated_after_kills")) and kills["at_most"]:
        yield f"kills repeated {kills['repeated']:,} of the {kills['at_most']:,} messages since their last commit"
    if total.get("outcome_unknown"):
        yield f"publishes that ended as `OutcomeUnknown`: {total['outcome_unknown']:,}"
    if "dead_letters" in total:
        yield f"dead letters: {total['dead_letters']}"
    for name, value in total.items():
        if isinstance(value, dict) and (seconds := value.get("seconds")):
            times = " / ".join(f"{seconds[key] * 1000:,.0f}" for key in ("median", "p95", "longest"))
            yield f"{name.replace('_', ' ')}, median / 95 % / longest of the worst round: {times} ms"
    if "tables" in total:
        yield f"{total['tables']:,} tables, of which {total.get('refused', 0)} were refused with nothing changed"


def reliability(document: dict[str, Any]) -> str:
    suites, table, runs = dict(document["suites"]), [], []
    for guarantee, places in GUARANTEES.items():
        for number, (place, names) in enumerate(places.items()):
            totals = [suites[name]["total"] for name in names]
            messages, lost, duplicates = (
                f"{sum(total[key] for total in totals):,}" if all(key in total for total in totals) else "–"
                for key in ("published", "lost", "duplicates")
            )
            head = "" if number else f"**{guarantee}**"
            table.append(f"| {head} | {place} | {_faults(totals)} | {messages} | {lost} | {duplicates} |")
    listed = [name for places in GUARANTEES.values() for names in places.values() for name in names]
    if missing := sorted(suites.keys() - set(listed)):
        raise SystemExit(f"render_docs.py: add {', '.join(missing)} to GUARANTEES")
    for name in listed:
        suite = suites[name]
        rounds = f"rounds: {len(suite['rounds'])}{'' if suite['complete'] else ' (not complete)'}"
        facts = [f"{suite['date']}, commit `{suite['commit'][:7]}`, Python {suite['python']}, seed {suite['seed']}"]
        runs.append(f"- `{name}`: {suite['what']}. {'; '.join([*facts, rounds, *_figures(suite['total'])])}.")
    return RELIABILITY.format(table="\n".join(table), runs="\n".join(runs))


def pages() -> Iterator[tuple[Path, str]]:
    """Each rendered page and its text."""
    yield DOCS / "configuration.md", configuration()
    yield DOCS / "brokers.md", brokers_page()
    yield DOCS / "cli.md", cli()
    results = DOCS / "reliability" / "results.json"
    yield DOCS / "reliability" / "README.md", reliability(json.loads(results.read_text()))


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
