"""Count what a message costs in the cases of a scenario that uses Postgres. This needs no quiet machine.

Only the windows of a case count. Round trips are those of asyncpg in this process. Each resumption of a coroutine is a
Python call. A slow machine combines more messages in a statement, and so lowers the counts of steady traffic.
"""

import argparse
import cProfile
import pstats
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from unittest.mock import patch

import psycopg
from asyncpg.protocol import Protocol

from benchmarks import scenarios
from benchmarks.common import queue
from benchmarks.harness import Window
from benchmarks.harness.tables import filled
from tests.services.postgres import OwnPostgres

_READY_FOR_QUERY = b"Z\0\0\0\5"
_BEGIN = "select pg_current_wal_insert_lsn()::text, pg_stat_statements_reset()"
_STATEMENTS = "select query, calls, plans, total_exec_time + total_plan_time from pg_stat_statements"
_WAL = """
select count(*) filter (where resource_manager = 'Btree' and record_type ~ 'INSERT_(LEAF|POST)|SPLIT'),
  coalesce(sum(record_length - fpi_length), 0) from pg_get_wal_records_info(%s, pg_current_wal_flush_lsn())"""


@dataclass
class _Costs:
    """One window. `position` is where it began in the log. `statements` has the rows of `_STATEMENTS`."""

    position: str
    profile: cProfile.Profile = field(default_factory=cProfile.Profile)
    counts: Counter[str] = field(default_factory=Counter)
    statements: list[tuple[str, int, int, float]] = field(default_factory=list)


@contextmanager
def _counting() -> Iterator[dict[Window, _Costs]]:
    """Yield the costs of all windows. Enter it before the scenario is imported."""
    windows: dict[Window, _Costs] = {}
    trips = 0
    sessions: list[psycopg.Connection] = []
    start, enter, leave = queue.server, Window.__enter__, Window.__exit__
    receive = Protocol.data_received

    @contextmanager
    def server(**settings: str) -> Iterator[OwnPostgres]:
        settings |= {"shared_preload_libraries": "pg_stat_statements", "pg_stat_statements.track_planning": "on"}
        with start(**settings) as postgres, psycopg.connect(postgres.facts.dsn, autocommit=True) as sql:
            sql.execute("create extension pg_stat_statements; create extension pg_walinspect")
            sql.execute("set pg_stat_statements.track = none")
            sessions.append(sql)
            yield postgres

    def received(protocol: Protocol, data: bytes) -> None:
        nonlocal trips
        trips += data.count(_READY_FOR_QUERY)
        receive(protocol, data)

    def entered(window: Window) -> Window:
        nonlocal trips
        if window in windows:  # it opens again after a warm-up
            windows[window].profile.disable()
        windows[window] = _Costs(sessions[0].execute(_BEGIN).fetchall()[0][0])
        trips = 0
        enter(window)
        windows[window].profile.enable()
        return window

    def left(window: Window, *_: object) -> None:
        costs = windows[window]
        costs.profile.disable()
        leave(window)
        costs.statements = sessions[0].execute(_STATEMENTS).fetchall()
        counts = costs.counts
        counts["statements"] = sum(row[1] for row in costs.statements)
        counts["plans"] = sum(row[2] for row in costs.statements)
        counts["round trips"] = trips
        [(counts["index entries"], counts["WAL bytes"])] = sessions[0].execute(_WAL, [costs.position]).fetchall()
        in_python = [entry for entry in costs.profile.getstats() if not isinstance(entry.code, str)]
        counts["Python calls"] = sum(entry.callcount for entry in in_python if entry.code is not received.__code__)

    with ExitStack() as patches:
        patches.enter_context(patch.object(queue, "server", server))
        patches.enter_context(patch.object(Protocol, "data_received", received))
        patches.enter_context(patch.multiple(Window, __enter__=entered, __exit__=left))
        yield windows


def _print_profile(costs: _Costs, count: int, lines: int) -> None:
    print("per message: calls, plans, and µs in the server")
    for sql, calls, plans, ms in sorted(costs.statements, key=lambda row: -row[3])[:lines]:
        print(f"{calls / count:5.2f} {plans / count:5.2f} {ms * 1000 / count:6.1f}  {' '.join(sql.split())[:110]}")
    pstats.Stats(costs.profile).strip_dirs().sort_stats("tottime").print_stats(lines)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.costs", description=__doc__)
    parser.add_argument("scenario", choices=("path", "outbox", "transactions", "postgres"))
    parser.add_argument("pattern", help="a regular expression for the names of the cases")
    parser.add_argument("--count", type=int, default=500, help="messages (default: 500)")
    parser.add_argument("--profile", type=int, metavar="LINES", help="list the slowest statements and functions")
    arguments = parser.parse_args()
    rows = []
    with _counting() as windows, scenarios.module(arguments.scenario).scenario("uvloop").cases() as cases:
        chosen = [case for case in cases if re.search(arguments.pattern, case.name)]
        if not chosen:
            parser.error(f"no case matches {arguments.pattern!r}: {'; '.join(case.name for case in cases)}")
        for case in chosen:
            windows.clear()
            count = case.run(arguments.count).count
            totals = Counter[str]()
            for costs in windows.values():
                totals.update(costs.counts)
                if arguments.profile:
                    print(f"== {case.name}")
                    _print_profile(costs, count, arguments.profile)
            rows.append({"case": case.name} | {name: f"{total / count:.2f}" for name, total in totals.items()})
    print(filled(rows))


if __name__ == "__main__":
    main()
