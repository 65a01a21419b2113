"""Processes that subscribe to a service's tables are killed, suspended and cut off; see `own_member`.

Faults hit processes that are at work. Each row has to be handled. A transactional handler has its effect once, and an
ordered one keeps the order of each key. Another handler may run again only after a fault of one of its processes.
"""

import asyncio
import random
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from itertools import pairwise

from streamfw_postgres import PostgresBroker, QueueTable, migrate
from streamfw_postgres.rowlock.source import MIN_IDLE_TIMEOUT
from tests.faults.findings import Judged
from tests.faults.kills import Fleet
from tests.faults.lines import lines_of
from tests.faults.own_member import LEASE, POISON, SUBSCRIBERS
from tests.faults.plan import fault_plan
from tests.faults.processes import Processes
from tests.faults.wal import Admin
from tests.helpers import PATIENCE, eventually, worked_off
from tests.services.proxy import Proxy

MEMBERS, KEYS, PORTION = 2, 5, 15
KILLED, SUSPENDED, CUT = "killed", "suspended beyond the lease", "connections of a process cut"
ENDED, RESTARTED, CRASHED = "some backends terminated", "server restarted", "server killed (SIGKILL)"
_TABLE = """
create table {0} (
  id bigint generated always as identity primary key, number int not null, key text not null, token uuid,
  tries int not null default 0, run_at timestamptz not null default now(), until timestamptz,
  whole_seconds timestamptz(0), done_at timestamptz, dead_at timestamptz);
create index on {0} (key, id) where done_at is null; create index on {0} (run_at, id) where done_at is null;
create index on {0} (id) where done_at is null;"""
_END_SOME = """
select pg_terminate_backend(pid) from (
  select pid from pg_stat_activity where datname = current_database() and application_name like 'streamfw%'
  order by query_start desc limit 6) busiest"""


def _portion(first, sources):
    """Return a statement that adds rows to all tables. A repetition does nothing."""
    numbers = f"from generate_series({first}, {first + PORTION - 1}) n"
    body = "json_build_object('number', n)::text::bytea"
    adding = [
        f"insert into {one.name} (number, key) select n, n % {KEYS} {numbers};"
        if isinstance(one, QueueTable)
        else f"perform streamfw.publish('{one.name}', {body}, key => (n % {KEYS})::text) {numbers};"
        for one in sources
    ]
    once = f"insert into portion values ({first}) on conflict do nothing"
    return f"do $$ begin {once}; if found then {' '.join(adding)} end if; end $$"


class OwnRun:
    """`added`: when each portion was begun. `harms`: the process (None for all), the kind and the end of each fault."""

    def __init__(self, database, directory, seed, form, server=None):
        self._database, self._directory, self._server = database, directory, server
        self._chance, self._admin = random.Random(seed), Admin(database)
        self._idle, self._proxies, self._suspended = [], {}, {}
        self._members = Processes(directory, "own_member", self._arguments, "member")
        self._form, self._sources = form, [source for source, _ in SUBSCRIBERS[form]]
        self._tables = [source.name for source in self._sources if isinstance(source, QueueTable)]
        self.added, self.harms = [], []

    @property
    def faults(self):
        return Counter(kind for _, kind, _ in self.harms)

    def _arguments(self, log):
        self._proxies[log.stem] = proxy = self._idle.pop()
        return [self._database.at(proxy.host, proxy.port).dsn, str(log), self._form]

    async def run(self, faults):
        """Make so many faults in an empty database, and return the `Judged`."""
        admin, members, database = self._admin, self._members, self._database
        await migrate(PostgresBroker(database.dsn))
        weights = {KILLED: 5, SUSPENDED: 3, CUT: 8, ENDED: 7} | ({RESTARTED: 1, CRASHED: 1} if self._server else {})
        async with AsyncExitStack() as stack:
            stack.callback(admin.close)
            tables = "create table effect (place serial, name text, number int); create table portion (n int unique);"
            await admin("execute", tables + "".join(map(_TABLE.format, self._tables)))
            for _ in range(MEMBERS):
                self._idle.append(await stack.enter_async_context(Proxy.to_unix(database.sockets, database.port)))
            stack.push_async_callback(members.abandon)
            for _ in range(MEMBERS):
                await members.start()
            for kind in fault_plan(weights, faults, self._chance):
                await self._harm(kind)
            await asyncio.gather(*self._suspended.values())
            await worked_off(self._left, patience=2 * PATIENCE)
            await members.end()
            return self._judge(await admin("fetch", "select name, number from effect order by place"))

    async def _left(self):
        counts = [f" + (select count(*) from {name} where done_at is null)" for name in self._tables]
        return await self._admin("fetchval", f"select (select count(*) from streamfw.message) {''.join(counts)}")

    async def _at_work(self):
        """Keep rows coming for a moment. Return the processes that have written to their logs meanwhile."""
        self._members.check()
        logs = [log for log in sorted(self._directory.glob("*.log")) if log.stem in self._members.names]
        sizes = [log.stat().st_size for log in logs]
        if await self._left() < 6 * PORTION:
            self.added.append(time.monotonic())
            await self._admin("execute", _portion((len(self.added) - 1) * PORTION, self._sources))
        await asyncio.sleep(random.uniform(0.2, 0.4))
        self._suspended = {name: task for name, task in self._suspended.items() if not task.done()}
        grown = [log.stem for log, size in zip(logs, sizes, strict=True) if log.stat().st_size > size]
        return [name for name in grown if name not in self._suspended]

    async def _harm(self, kind):
        members = self._members
        names = await eventually(self._at_work, 3 * PATIENCE)
        name = names[int(self._chance.random() * len(names))]  # one draw, however many there are
        lasts = 0.0
        if kind == KILLED:
            await members.kill(name)
            self._idle.append(self._proxies.pop(name))
            await members.start()
        elif kind == SUSPENDED:  # the server ends the sessions of its locks too
            lasts = max(LEASE, MIN_IDLE_TIMEOUT) + 1
            self._suspended[name] = asyncio.create_task(members.stand_still(name, lasts))
        elif kind == CUT:
            self._proxies[name].cut()
        elif kind == ENDED:
            await eventually(lambda: self._admin("fetch", _END_SOME))
        else:
            await asyncio.to_thread(self._server.kill if kind == CRASHED else self._server.stop)
            await asyncio.to_thread(self._server.start)
        self.harms.append((name if kind in (KILLED, SUSPENDED, CUT) else None, kind, time.monotonic() + lasts))

    def _judge(self, effects):
        runs = defaultdict(list)
        for process, (name, number, at) in lines_of(self._directory):
            runs[name].append((float(at), int(number), process))
        for place, (name, number) in enumerate(effects):
            runs[name].append((place, number, None))
        judged, wanted = Judged(), set(range(len(self.added) * PORTION))
        for source, options in SUBSCRIBERS[self._form]:
            by_number = defaultdict(list)
            for at, number, process in sorted(runs[source.name]):
                by_number[number].append((at, process))
            judged.published += len(wanted)
            judged.handled += len(wanted & by_number.keys())
            judged.wrong(f"lost or unknown in {source.name}", sorted(wanted ^ by_number.keys()))
            repeated = {number: some for number, some in by_number.items() if len(some) > 1}
            causes = {n: "transactional" not in options and self._cause(n, some) for n, some in repeated.items()}
            judged.wrong(f"repeated in {source.name}", [(n, repeated[n]) for n, cause in causes.items() if not cause])
            judged.duplicates.update(cause for n, cause in causes.items() for _ in repeated[n][1:] if cause)
            for key in range(KEYS) if "ordered_by" in options else ():
                numbers = [number for number in by_number if number % KEYS == key]
                judged.wrong(f"out of order in {source.name}", [(a, b) for a, b in pairwise(numbers) if a > b])
        return judged

    def _cause(self, number, runs):
        """Return a fault that hit one of these processes while it can have held the row."""
        processes, since = {process for _, process in runs}, self.added[number // PORTION]
        harms = [
            one
            for one in self.harms
            if one[0] in (None, *processes) and since < one[2] < runs[-1][0] + MIN_IDLE_TIMEOUT + 1
        ]
        if harms:
            return min(harms, key=lambda one: abs(one[2] - runs[0][0]))[1]
        errors = [(self._directory / f"{process}.err").read_text() for process in processes]
        return any("in work has ended" in text for text in errors) and "lease ended on a busy machine"


async def own_poison_run(database, directory, table):
    """One of many rows kills its process. Return the number of kills, and of the other rows."""
    await migrate(PostgresBroker(database.dsn))
    crew = Fleet(directory, "own_member", lambda log: [database.dsn, str(log), table], "poisoned")
    sql = await database.connect()

    async def left():
        if await crew.bury():
            await crew.start()
        return await sql.fetchval(f"select count(*) from {table} where dead_at is null")

    try:
        await sql.execute(_TABLE.format(table))
        await sql.execute(f"insert into {table} (number, key) select n, '' from generate_series(1, {2 * POISON}) n")
        await crew.start()
        await worked_off(left, patience=120)
        await crew.end()
        assert [row[0] for row in await sql.fetch(f"select number from {table}")] == [POISON]
    finally:
        await crew.abandon()
        await sql.close()
    handled = {int(words[1]) for _, words in lines_of(directory) if words[0] == table}
    assert handled == set(range(1, 2 * POISON + 1)) - {POISON}
    return len(crew.killed), len(handled)
