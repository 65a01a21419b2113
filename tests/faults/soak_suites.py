"""The suites of the soak: what one round of each does, and how many rounds it has."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from streamfw.vocabulary.queue_table import Form
from tests.faults.chores import chores_run
from tests.faults.cuts import cut_run
from tests.faults.exactly_once import Effects, exactly_once_run
from tests.faults.findings import Judged, Pauses
from tests.faults.jobs import jobs_round
from tests.faults.kafka_cuts import kafka_cut_run
from tests.faults.kafka_transactions import copy_run
from tests.faults.kills import KillRun, kill_run, poison_run
from tests.faults.ledger import Verdict
from tests.faults.mysql import mysql_run
from tests.faults.nats_faults import nats_run
from tests.faults.operations import reload_run, service_run
from tests.faults.order import order_run
from tests.faults.outages import outage_run
from tests.faults.own_faults import OwnRun, own_poison_run
from tests.faults.own_member import POISONED, SUBSCRIBERS
from tests.faults.patroni import patroni_round
from tests.faults.rabbit_cuts import rabbit_cut_run
from tests.faults.rabbit_faults import KILLED
from tests.faults.rabbit_nodes import rabbit_node_run
from tests.faults.rebalance_oracle import Findings
from tests.faults.rebalances import Mode, rebalance_run
from tests.faults.redis_cluster import cluster_run
from tests.faults.redis_faults import redis_run
from tests.faults.shared import shared_run
from tests.faults.shared_operators import operated_group
from tests.faults.soak_results import Counts, summed
from tests.faults.sqlite_faults import sqlite_run
from tests.faults.wal import wal_run
from tests.faults.wal_member import MODES
from tests.faults.wal_operators import operators_run, steps_of
from tests.faults.wal_pair import STEPS, history_of, hurried, pair_run
from tests.faults.wal_tables import tables_run
from tests.features.debezium import oracle as debezium
from tests.features.own_tables.trials import try_everywhere
from tests.generated.combinations.running import soak_round
from tests.generated.combinations.site import servers as combination_servers
from tests.services import kafka, mysql, nats, patroni, postgres, rabbit, redis
from tests.services.kafka import OwnKafka
from tests.services.postgres import OwnPostgres, Postgres
from tests.services.rabbit import OwnCluster, OwnRabbit
from tests.services.redis_cluster import own_cluster


@dataclass(frozen=True, slots=True)
class Suite[Server]:
    """A round (`run`) gets a server of its own (`server`), a directory for what it writes down, and a seed. It returns
    its counts, or raises when the oracle objects. `what` describes one round. `alone`: no suite may run beside it.

    `seconds` estimates one round on two cores, beside two other suites. It serves `--plan` and the order of the suites.
    """

    name: str
    what: str
    run: Callable[[Server, Path, int], Counts]
    server: Callable[[Path], AbstractContextManager[Server]]
    rounds: int
    seconds: int
    uses_sqlite: bool = False
    alone: bool = False


def _postgres(directory: Path) -> AbstractContextManager[OwnPostgres]:
    return postgres.own(postgres.NEWEST, directory, fsync=True)


def _kafka(directory: Path) -> AbstractContextManager[OwnKafka]:
    return kafka.own(kafka.ONE, directory)


def _three_kafkas(directory: Path) -> AbstractContextManager[OwnKafka]:
    return kafka.own(kafka.THREE, directory)


def _rabbit(directory: Path) -> AbstractContextManager[OwnRabbit]:
    return rabbit.own(directory)


# ---------------------------------------------------------------------- Postgres


def _checked(verdict: Verdict, cause: str = "killed") -> Counts:
    assert verdict.good, f"lost {verdict.lost[:5]}, strangers {verdict.strangers[:5]}, {verdict.unexplained[:5]}"
    repeats = {"duplicates": verdict.explained, "duplicates_by_cause": {cause: verdict.explained}}
    return {"published": verdict.published, "handled": verdict.handled, "lost": 0, **repeats}


def _kills(server: OwnPostgres, directory: Path, seed: int) -> Counts:
    run: KillRun = asyncio.run(kill_run(server.facts.dsn, directory, seed=seed, messages=2_000, kills=5))
    return {"kills": run.kills, **_checked(run.verdict)}


def _lock_kills(server: OwnPostgres, directory: Path, seed: int) -> Counts:
    form = ("rowlock", "journal")[seed % 2]
    run = asyncio.run(kill_run(server.facts.dsn, directory, seed=seed, messages=2_000, kills=5, form=form))
    return {"kills": run.kills, **_checked(run.verdict)}


def _lock_poison(server: OwnPostgres, directory: Path, seed: int) -> Counts:
    return _poison(server, directory, seed, "rowlock")


def _poison(server: OwnPostgres, directory: Path, seed: int, form: str = "lease") -> Counts:
    run = asyncio.run(poison_run(server.facts.dsn, directory, form=form))
    assert run.dead == 1, f"{run.dead} dead letters instead of one"
    return {"kills": run.kills, "dead_letters": run.dead, **_checked(run.verdict)}


def _cuts(server: OwnPostgres, directory: Path, seed: int, form: str = "lease") -> Counts:
    run = asyncio.run(cut_run(server, directory, seed=seed, messages=2_000, faults=20, form=form))
    faults = {name: run.faults[name] for name in sorted(run.faults)}
    return {"faults": faults, "outcome_unknown": run.unknown, **_checked(run.verdict, "lease or lock ended")}


def _outages(server: OwnPostgres, directory: Path, seed: int) -> Counts:
    """Each form of a queue in turn."""
    form: Form = ("lease", "rowlock")[seed % 2]
    run = asyncio.run(outage_run(server, seed=seed, messages=1_000, faults=3, away=12.0, locked=60.0, form=form))
    assert not run.lost, f"{len(run.lost)} lost, for example {sorted(run.lost)[:3]}"
    assert not run.strangers, f"effects of what nobody published: {sorted(run.strangers)[:3]}"
    assert not run.dead, f"{run.dead} dead letters, though no handler fails"
    assert run.most_backends <= 20, f"{run.most_backends} connections while the table was locked"
    faults = {name: run.faults[name] for name in sorted(run.faults)}
    counts = {"published": len(run.published), "handled": len(run.published & run.effects), "lost": 0, "duplicates": 0}
    return {"faults": faults, "outcome_unknown": len(run.maybe), **counts}


def _operations(server: OwnPostgres, directory: Path, seed: int) -> Counts:
    """Each form of a queue in turn."""
    form = ("lease", "rowlock")[seed % 2]
    parts = {name: directory / name for name in ("service", "reload")}
    for path in parts.values():
        path.mkdir()
    service = asyncio.run(service_run(server.facts.dsn, parts["service"], seed=seed, each=5, form=form))
    reload = asyncio.run(reload_run(server.facts.dsn, parts["reload"], seed=seed, each=5, form=form))
    faults = {**service.operations, **reload.operations}
    checked = summed([_checked(service.verdict), _checked(reload.verdict)])
    return {"kills": faults.pop("kill"), "faults": faults, **checked}


def _lock_cuts(server: OwnPostgres, directory: Path, seed: int) -> Counts:
    return _cuts(server, directory, seed, ("rowlock", "journal")[seed % 2])


# ---------------------------------------------------------------------- Postgres and another broker


@contextmanager
def _postgres_and(other: str, directory: Path) -> Iterator[tuple[Postgres, str]]:
    """A Postgres server, and the URL of another broker."""
    beside = _kafka(directory) if other == "kafka" else _rabbit(directory)
    with _postgres(directory) as server, beside as events:
        yield server.facts, events.facts.url


def _exactly_once(servers: tuple[Postgres, str], directory: Path, seed: int) -> Counts:
    server, events = servers

    async def run() -> Effects:
        sql = await server.connect()
        for name in ("selling", "shipping"):
            await sql.execute(f"create database {name}")
        await sql.close()
        databases = server.named("selling"), server.named("shipping")
        return await exactly_once_run(*databases, events, directory, seed=seed, messages=2_500, kills=25)

    effects = asyncio.run(run())
    assert not effects.wrong, effects.wrong
    kills = sum(effects.kills.values())
    handled = len(effects.shipped) + len(effects.refunded)
    return {"kills": kills, "published": effects.published, "handled": handled, "lost": 0, "duplicates": 0}


def _shared(servers: tuple[OwnPostgres, str], directory: Path, seed: int) -> Counts:
    server, topics = servers
    counts: Counts = asyncio.run(shared_run(server, directory, seed, 50_000, 25))
    for log, url in (("log table", None), ("topic", topics)):
        steps = asyncio.run(operated_group(server.facts.dsn, url, seed, 25))["operator_steps"]
        counts["faults"][f"operator steps on a {log}"] = sum(steps.values())
    return counts


@contextmanager
def _shared_servers(directory: Path) -> Iterator[tuple[OwnPostgres, str]]:
    with _postgres(directory) as server, _kafka(directory) as topics:
        yield server, topics.facts.url


def _chores(server: OwnPostgres, directory: Path, seed: int) -> Counts:
    run = asyncio.run(chores_run(server.facts, directory, seed=seed, messages=5_000, kills=25))
    assert not run.wrong, run.wrong
    facts = {"firings of periodic work": len(run.strikes)}
    counts = {"kills": run.kills, "faults": facts, "published": run.published, "handled": len(run.finished)}
    return {**counts, "lost": 0, "duplicates": 0}


def _following(server: OwnPostgres, directory: Path, seed: int) -> Counts:
    mode = list(MODES)[seed % len(MODES)]
    run = asyncio.run(wal_run(server.facts, directory, seed=seed, versions=250, faults=33, mode=mode, server=server))
    assert not run.wrong, run.wrong
    count = sum(map(len, run.noted.values()))
    faults = {name: times for name, times in sorted(run.faults.items()) if name != "killed"}
    counts = {"kills": run.faults["killed"], "faults": faults, "published": count, "handled": count}
    return {**counts, "lost": 0, "duplicates": 0}


def _operators(servers: Path, directory: Path, seed: int) -> Counts:
    with postgres.own((postgres.NEWEST, postgres.OLDEST)[seed % 2], servers) as server:
        counts = asyncio.run(operators_run(server, [(one, steps_of(one)) for one in range(seed * 2, seed * 2 + 2)]))
    messages, steps = counts["messages"], {"operator steps": counts["operator steps"]}
    return {"faults": steps, "published": messages, "handled": messages, "lost": 0}


def _pairs(servers: Path, directory: Path, seed: int) -> Counts:
    logging.getLogger("streamfw").addHandler(logging.FileHandler(directory / "apps.log"))
    counts: Counter[str] = Counter()
    with hurried():
        for one in range(seed * 5, seed * 5 + 5):  # each form, and the setups in turn
            counts += asyncio.run(pair_run(history_of(one)))
    others = sum(counts[name] for name in STEPS if name != "promote")
    steps = {"failovers": counts["promote"], "other operator steps": others}
    reported = {"gaps": counts["gaps"], "changes_in_gaps": counts["missed"] + counts["lost"]}
    return {"faults": steps, "published": counts["delivered"], "handled": counts["delivered"], "lost": 0, **reported}


def _tables(servers: Path, directory: Path, seed: int) -> Counts:
    with postgres.own((postgres.NEWEST, postgres.OLDEST)[seed % 2], servers) as server:
        counts = asyncio.run(tables_run(server.facts, range(seed * 50, seed * 50 + 50)))
    changes = counts.pop("changes")
    return {**counts, "published": changes, "handled": changes, "lost": 0}


def _own_shapes(servers: Path, directory: Path, seed: int) -> Counts:
    logging.getLogger("streamfw").addHandler(logging.FileHandler(directory / "apps.log"))
    with postgres.own((postgres.NEWEST, postgres.OLDEST)[seed % 2], servers) as server, mysql.own(servers) as other:
        counts = asyncio.run(try_everywhere(server.facts, other.facts, directory, range(seed * 25, seed * 25 + 25)))
    rows = counts.pop("rows")
    return {**counts, "published": rows, "handled": rows, "lost": 0}


def _own_faults(servers: Path, directory: Path, seed: int) -> Counts:
    """All forms at once, each on its own server. Every fifth round adds the rows that kill their process."""

    def part(form: str) -> Counts:
        (logs := directory / form).mkdir()
        with _postgres(servers) as server:
            if form in POISONED:
                kills, handled = asyncio.run(own_poison_run(server.facts, logs, form))
                return {"kills": kills, "dead_letters": 1, "published": handled + 1, "handled": handled + 1}
            run = OwnRun(server.facts, logs, seed, form, server)
            judged = _judged(asyncio.run(run.run(faults=20)))
        faults = dict(sorted(run.faults.items()))
        return {"kills": faults.pop("killed"), "faults": faults, **judged}

    with ThreadPoolExecutor(len(SUBSCRIBERS) + 1) as threads:
        return summed(list(threads.map(part, [*SUBSCRIBERS, *(POISONED if seed % 5 == 4 else ())])))


def _in_order(server: OwnPostgres, directory: Path, seed: int) -> Counts:
    run = asyncio.run(order_run(server.facts, directory, seed=seed, per_key=250, events=25))
    assert not run.wrong, run.wrong
    handled = sum(map(len, run.noted.values()))
    events = {f"members that {name}": count for name, count in run.events.items() if name != "killed"}
    counts = {"kills": run.events["killed"], "faults": events, "published": handled, "handled": handled}
    return {**counts, "lost": 0, "duplicates": 0}


# ---------------------------------------------------------------------- Kafka


def _found(findings: Findings) -> Counts:
    return {**_judged(findings), "partitions": {"kept": findings.kept, "new": findings.new}}


def _judged(judged: Judged) -> Counts:
    assert not judged.faults, "; ".join(judged.faults)
    return {
        "published": judged.published,
        "handled": judged.handled,
        "lost": 0,
        "duplicates": judged.duplicates.total(),
        "duplicates_by_cause": dict(sorted(judged.duplicates.items())),
    }


def _seconds(**pauses: Pauses) -> Counts:
    """In milliseconds' precision: a file that people read."""
    found: Counts = {}
    for name, pause in pauses.items():
        values = {key: round(value, 3) for key, value in asdict(pause).items() if key != "count"}
        found[name] = {"seconds": values}
    return found


def _rebalances(
    server: OwnKafka, directory: Path, seed: int, messages: int = 20_000, events: int = 30, mode: Mode = "single"
) -> Counts:
    """Without a mode that is asked for, every other round lets the events overlap."""
    storm = mode == "single" and seed % 2 == 1
    run = asyncio.run(
        rebalance_run(server.facts, directory, seed=seed, messages=messages, events=events, mode=mode, storm=storm)
    )
    found = run.findings
    kill = {"repeated": sum(each.repeated for each in found.kills), "at_most": sum(each.most for each in found.kills)}
    return {
        "kills": run.events["kill"],
        "faults": {f"members that {_DID[name]}": run.events[name] for name in _DID},
        **_found(found),
        "generations": found.generations,
        "repeated_after_kills": kill,
        **_seconds(pause_of_a_member=found.pauses, pause_of_the_group=found.group_pauses),
    }


_DID = {"join": "joined", "leave": "left", "stop": "stood still past their session"}


def _harmed(server: OwnKafka, directory: Path, seed: int) -> Counts:
    run = asyncio.run(rebalance_run(server.facts, directory, seed=seed, messages=6_000, events=9, server=server))
    return {
        "kills": run.events["kill"],
        "faults": {**{f"members that {_DID[name]}": run.events[name] for name in _DID}, **run.of_server},
        **_found(run.findings),
        "generations": run.findings.generations,
    }


def _ordered(server: OwnKafka, directory: Path, seed: int) -> Counts:
    return _rebalances(server, directory, seed, messages=5_000, events=8, mode=("key", "batch")[seed % 2])


def _kafka_cuts(server: OwnKafka, directory: Path, seed: int, messages: int = 2_000, faults: int = 20) -> Counts:
    run = asyncio.run(kafka_cut_run(server, directory, seed=seed, messages=messages, faults=faults))
    return {
        "faults": {name: run.faults[name] for name in sorted(run.faults)},
        "outcome_unknown": run.unknown,
        **_found(run.findings),
        **_seconds(at_work_again=run.recoveries),
    }


def _transactions(server: OwnKafka, directory: Path, seed: int) -> Counts:
    run = asyncio.run(copy_run(server.facts, seed=seed, messages=4_000, kills=8, batch=(0, 20)[seed % 2]))
    assert not run.lost, f"{len(run.lost)} lost, for example {run.lost[:3]}"
    assert not run.twice, f"{len(run.twice)} seen twice, for example {run.twice[:3]}"
    faults = {"members that joined and left": run.visits}
    counts = {"kills": run.kills, "faults": faults, "published": run.messages, "handled": len(run.seen)}
    return {**counts, "lost": 0, "duplicates": 0}


# ---------------------------------------------------------------------- RabbitMQ


def _rabbit_cuts(server: OwnRabbit, directory: Path, seed: int) -> Counts:
    run = asyncio.run(rabbit_cut_run(server, directory, seed=seed, messages=10_000, faults=20))
    counts = {
        "kills": run.kills,
        "faults": {name: run.faults[name] for name in sorted(run.faults) if not name.startswith(KILLED)},
        "outcome_unknown": run.unknown,
        **_judged(run.judged),
        **_seconds(at_work_again=run.recoveries),
    }
    assert run.recoveries.longest <= AT_WORK, f"not within {AT_WORK} s: {run.slowest}"
    return counts


AT_WORK = 5.0  # seconds from when the server takes connections until every subscriber has handled a fresh message


def _rabbit_nodes(cluster: OwnCluster, directory: Path, seed: int) -> Counts:
    run = asyncio.run(rabbit_node_run(cluster, directory, seed=seed, messages=5_000))
    return {
        "faults": dict(sorted(run.faults.items())),
        "outcome_unknown": run.unknown,
        **_judged(run.judged),
        **_seconds(at_work_again=run.recoveries),
    }


def _combinations(part: int) -> Suite[Any]:
    """Return a part of the longest suite. The parts have their own seeds, and can run side by side."""
    rounds = 6
    return Suite(
        f"combinations-{part + 1}",
        "40 random services that combine brokers, transactions, inbox, outbox, limits, neighbours and faults",
        lambda servers, directory, seed: soak_round(servers, directory, seed + part * rounds),
        combination_servers,
        rounds=rounds,
        seconds=270,
        uses_sqlite=True,
    )


SUITES: tuple[Suite[Any], ...] = (
    *map(_combinations, range(3)),
    Suite(
        "postgres-lease-kills",
        "worker processes killed 5 times while 2,000 messages flow",
        _kills,
        _postgres,
        rounds=5,
        seconds=5,
    ),
    Suite(
        "postgres-lease-poison",
        "one message in 1,000 that kills its process, attempts=3",
        _poison,
        _postgres,
        rounds=2,
        seconds=15,
    ),
    Suite(
        "postgres-rowlock-kills",
        "the same by row locks, every other round with attempts counted",
        _lock_kills,
        _postgres,
        rounds=6,
        seconds=5,
    ),
    Suite(
        "postgres-rowlock-poison",
        "the same by row locks: one message that kills its process",
        _lock_poison,
        _postgres,
        rounds=2,
        seconds=10,
    ),
    Suite(
        "operations",
        "a service reloaded, restarted, replaced and killed under load, 5 times each",
        _operations,
        _postgres,
        rounds=4,
        seconds=65,
    ),
    Suite(
        "postgres-outages",
        "transactional handlers while the server is away for 12 s, or killed, and while the table is locked for a "
        "minute; row locks every other round",
        _outages,
        _postgres,
        rounds=4,
        seconds=100,
    ),
    Suite(
        "postgres-lease-cuts",
        "connections, backends and the server cut under a running app",
        _cuts,
        _postgres,
        rounds=6,
        seconds=20,
    ),
    Suite(
        "postgres-rowlock-cuts",
        "the same by row locks, every other round with attempts counted",
        _lock_cuts,
        _postgres,
        rounds=6,
        seconds=20,
    ),
    Suite(
        "postgres-order",
        "an ordered subscription whose members come, go, are killed and stand still, 25 times per round",
        _in_order,
        _postgres,
        rounds=10,
        seconds=70,
    ),
    Suite(
        "shared-reader",
        "four processes share an ordered log table, with 25 faults per round; at its end, all replicas are equal. "
        "Then an operator forgets, purges, recreates, seeks, requeues and changes the subscriber's form",
        _shared,
        _shared_servers,
        rounds=8,
        seconds=50,
    ),
    Suite(
        "postgres-chores",
        "periodic work, and messages that move from queue to queue, in processes that are killed 25 times per round: "
        "each effect happens once",
        _chores,
        _postgres,
        rounds=8,
        seconds=65,
    ),
    Suite(
        "postgres-wal",
        "processes that follow a table, and note each change in a transaction with the inbox: each has its effect once "
        "and in order. One process reads, or each some shards, or each everything, in turn",
        _following,
        _postgres,
        rounds=12,
        seconds=60,
    ),
    Suite(
        "postgres-wal-operators",
        "restores, changed publications and migrations while a capture runs, is behind or is stopped, on Postgres 18 "
        "and 15 in turn: each message equals that of a reader without lag, or the gap is reported",
        _operators,
        nullcontext,
        rounds=10,
        seconds=15,
    ),
    Suite(
        "postgres-wal-pair",
        "5 histories of a primary with a standby, which are promoted, restarted, cut off, restored and upgraded, "
        "while slots are lost, and log_host= and the number of shards change. For Wal, with shards, with two apps, "
        "capture and the outbox: each change arrives, or a gap is reported until an operator accepts it",
        _pairs,
        nullcontext,
        rounds=12,
        seconds=210,
    ),
    Suite(
        "patroni",
        "the manual's steps on two members of Patroni, then a switchover, a primary that is killed and stays silent, "
        "and a pause during a deploy. A raw handler, a session and a reader of changes have each effect once",
        patroni_round,
        patroni.cluster,
        rounds=2,
        seconds=140,
    ),
    Suite(
        "postgres-wal-tables",
        "50 generated tables that are written and altered during their copy, on Postgres 18 and 15 in turn: writes "
        "keep working, and a mirror of the changes equals the table",
        _tables,
        nullcontext,
        rounds=12,
        seconds=75,
    ),
    Suite(
        "own-tables",
        "20 faults each for a service's tables with leases by token, leases by time, row locks and advisory locks, "
        "and for the standard table with advisory locks: transactional effects happen once, and keys keep their order. "
        "With either kind of lease, a row that kills its process is the only dead letter",
        _own_faults,
        nullcontext,
        rounds=5,
        seconds=60,
    ),
    Suite(
        "own-table-shapes",
        "generated tables of a service, in all forms, on SQLite, MySQL, and Postgres 18 and 15 in turn, whose "
        "application changes and deletes claimed rows: each row is handled, removed by the application or set aside, "
        "and no definition changes",
        _own_shapes,
        nullcontext,
        rounds=8,
        seconds=90,
        uses_sqlite=True,
    ),
    Suite(
        "exactly-once-kafka",
        "two services with a database each and Kafka between them, by outbox and inbox, killed 25 times per round. "
        "One of them has joined sessions, in turn, and on_dead_letter refunds every seventh order",
        _exactly_once,
        partial(_postgres_and, "kafka"),
        rounds=8,
        seconds=75,
    ),
    Suite(
        "debezium",
        "capture and Debezium 3.7 on the same writes, with keys, headers and events compared field by field",
        debezium.debezium_run,
        debezium.servers,
        rounds=1,
        seconds=35,
    ),
    Suite(
        "exactly-once-rabbit",
        "two services with a database each and RabbitMQ between them, by outbox and inbox, killed 25 times per round. "
        "One of them has joined sessions, in turn, and on_dead_letter refunds every seventh order",
        _exactly_once,
        partial(_postgres_and, "rabbit"),
        rounds=8,
        seconds=80,
    ),
    Suite(
        "kafka-rebalances",
        "members of a group that join, leave, are killed and stand still, 30 events while 20,000 messages flow",
        _rebalances,
        _kafka,
        rounds=6,
        seconds=85,
    ),
    Suite(
        "kafka-order",
        "the same with messages ordered by key, or in batches, in turn",
        _ordered,
        _kafka,
        rounds=4,
        seconds=35,
    ),
    Suite(
        "kafka-coordinator",
        "members that come and go, while the one of three servers that coordinates their group is lost or away",
        _harmed,
        _three_kafkas,
        rounds=4,
        seconds=40,
    ),
    Suite(
        "kafka-transactions",
        "copiers from topic to topic in transactions, killed, while others join their group and leave it; every other "
        "round in batches",
        _transactions,
        _kafka,
        rounds=4,
        seconds=170,
    ),
    Suite(
        "kafka-cuts",
        "connections and the one server cut under a running app",
        _kafka_cuts,
        _kafka,
        rounds=4,
        seconds=50,
    ),
    Suite(
        "kafka-node-loss",
        "one server of three lost, or away for a while, under a running app",
        partial(_kafka_cuts, messages=1_000, faults=6),
        _three_kafkas,
        rounds=4,
        seconds=35,
    ),
    Suite(
        "rabbit-cuts",
        "a server, its connections, channels and queues cut under a running app with subscribers of every kind, and a "
        "process beside it killed, 20 faults per round while 10,000 messages flow",
        _rabbit_cuts,
        _rabbit,
        rounds=6,
        seconds=55,
        alone=True,  # it limits the time of a recovery
    ),
    Suite(
        "rabbit-nodes",
        "three nodes with their default timeouts, under two replicas with an ordered and a plain subscriber. The node "
        "of the active consumer or of the queue's leader is killed or stopped, 5 times per round while 5,000 messages "
        "flow",
        _rabbit_nodes,
        rabbit.cluster,
        rounds=2,
        seconds=200,
    ),
    Suite(
        "jobs",
        "334 sets whose members fail, are dropped, expire, are cancelled, cannot be decoded or kill their process, "
        "while workers and publishers are killed 34 times, also with half of a set sent. On each broker in turn, with "
        "SQLite, Postgres or MySQL as the store: each set's message has its effect once, and each record ends right. "
        "A transactional member has its effect once, and any other repeat needs a cause",
        jobs_round,
        nullcontext,
        rounds=7,
        seconds=60,
        uses_sqlite=True,
    ),
    Suite(
        "sqlite",
        "three processes on one file, with single, batch and ordered groups, and transactions on the standard table "
        "and one of the service; they are killed 50 times per round",
        lambda server, directory, seed: asyncio.run(sqlite_run(directory, seed, kills=50, waves=100)),
        nullcontext,
        rounds=4,
        seconds=75,
        uses_sqlite=True,
    ),
    Suite(
        "mysql",
        "two processes with leases and row locks, on the standard table and own ones, with and without transactions; "
        "they, their sessions and the server are killed, and their connections cut, 50 times per round. "
        "A transactional handler has its effect once, and any other repeat needs a cause",
        lambda server, directory, seed: asyncio.run(mysql_run(server, directory, seed, faults=50)),
        mysql.own,
        rounds=4,
        seconds=30,
    ),
    Suite(
        "redis",
        "three processes with a single, a batch and an ordered group on one stream; they and the server are killed, "
        "and their connections cut, 50 times per round",
        lambda server, directory, seed: asyncio.run(redis_run(server, directory, seed, faults=50, waves=750)),
        partial(redis.own, **redis.DURABLE),
        rounds=4,
        seconds=45,
    ),
    Suite(
        "redis-cluster",
        "the same processes on a cluster of three primaries and three replicas; their slot moves, its primary is "
        "killed or frozen once its replica has caught up, and they are killed, 30 faults per round",
        lambda server, directory, seed: asyncio.run(cluster_run(server, directory, seed, faults=30, waves=450)),
        partial(own_cluster, replicas=3),
        rounds=4,
        seconds=75,
    ),
    Suite(
        "nats",
        "the same processes on a cluster of three NATS servers; they are killed, suspended and cut off, and the leader "
        "of the stream or of a group is killed, 34 faults per round",
        lambda server, directory, seed: asyncio.run(nats_run(server, directory, seed, faults=34, waves=500)),
        nats.own_cluster,
        rounds=3,
        seconds=75,
    ),
)
