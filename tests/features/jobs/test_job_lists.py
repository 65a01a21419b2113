"""The list of jobs on each store, and how many rows the servers read for a page."""

import asyncio
import json
import sqlite3
from contextlib import closing
from itertools import product

import psycopg
import pytest

from streamfw import App, Backoff, DeadLetter, subscriber
from streamfw.brokerkit.sql.job_lists import list_query, next_task_query, task_query
from streamfw.contracts.store.jobs import Record
from streamfw.jobs import Finished, Jobs, JobStore, Ledger, Progress, ledger
from streamfw.jobs.filters import STATES
from streamfw.jobs.listing import list_jobs
from streamfw.jobs.lookup import look_up_job
from streamfw_mysql.dialect import MySqlDialect, fill_placeholders
from streamfw_postgres.jobs.tables import STATEMENTS
from streamfw_postgres.sessions.settings import PLANNER_SETTINGS
from streamfw_sqlite.session import SqliteDialect
from tests.features.jobs.kit import STORES, for_ever, reaches, store_url
from tests.helpers import eventually

LONG = "n" * 300


async def walked(connection, limit, **filters):
    """Return the jobs of all pages."""
    jobs, page = [], None
    while page is None or page.older is not None:
        page = await list_jobs(connection, before=page and page.older, limit=limit, **filters)
        assert len(page.jobs) <= limit
        jobs += page.jobs
    return jobs


@pytest.mark.cases("repetition", kind="postgres")
@pytest.mark.parametrize("kind", STORES)
async def test_the_list_shows_what_get_shows(kind, request, monkeypatch):
    @subscriber("a", workers=4, backoff=Backoff(first=3600, max=3600))
    async def work(wish: str, progress: Progress):
        progress.report(wish)
        if wish == "running":
            await for_ever()
        if wish == "retrying":
            raise ValueError("no paper")
        return DeadLetter("no way") if wish == "dead" else wish

    @subscriber("merge")
    async def merge(finished: Finished[None]) -> None: ...

    jobs = Jobs("a", "b")
    async with App(
        work, merge, name="default", broker=store_url(kind, request), components=[jobs], drain_timeout=0
    ).running() as app:
        connection, ids = app.connection(), []
        assert (await list_jobs(connection)).jobs == []
        for wish in ("done", "running", "dead", "retrying"):
            ids.append((await reaches(jobs, await app.publish("a", wish), wish)).id)
        ids += [await app.publish("b", number) for number in range(3)]
        await jobs.cancel(ids[-1])
        parts = await jobs.publish_all("a", ["done"] * 3, then="merge", unique_key="k")
        await jobs.result(parts, None)
        members = [f"{parts}.{place}" for place in (0, 1, 2, "then")]
        await eventually(lambda: walked(connection, 1, state="running"))
        expected = [await Ledger.of(connection).get(id) for id in reversed(ids + members)]
        for name, state in product((None, "a", "b", "c"), (None, *STATES)):
            wanted = [one for one in expected if name in (None, one.name) and state in (None, one.state)]
            assert await walked(connection, 2, name=name, state=state) == wanted
        assert (await list_jobs(connection)).sets == dict.fromkeys(members, parts)

        monkeypatch.setattr(ledger, "REPORT_LEASE", -1.0)  # as if the process were killed
        assert {one.id for one in await walked(connection, 1, state="retrying")} == {ids[1], ids[3]}
        assert await walked(connection, 1, state="running") == []

        await app.publish("b", 1, message_id="ключ")
        (listed,) = (await list_jobs(connection, limit=1)).jobs
        assert (await look_up_job(connection, listed.id)).job == listed
        assert await Ledger.of(connection).cancel(listed.id)
        assert (await jobs.get("ключ")).state == "cancelled"

        await JobStore.of(connection).jobs().add([Record(end, LONG + end, "done", keep=60) for end in "xy"])
        assert [one.id for one in await walked(connection, 1, name=f"{LONG}x")] == ["x"]


# -- rows that a page reads

PAGE, START = 21, 1_700_000_000_000_000
COLUMNS = "id, name, state, round, owner, attempt, error, created, changed"
# The first 300 of the numbers n are the rare ones, so that a wrong index would have to pass all others. Of the
# others, a third are reports and sets, which no list has. Each 400 have the same time, like the members of a set.
KEY = "concat(case when n >= 300 and n % 6 = 0 then ' run ' else '' end, 10000000 + n)"
FACTS = """case when n < 200 then 'rare' when n % 5 = 0 then 'other' else 'usual' end,
  case when n < 100 or n between 200 and 299 then 'dead' else 'done' end, 0,
  case when n >= 300 and n % 6 = 1 then ' set' else 'g' end, 1, ''"""
TIME = f"{START} + n - n % 400"
# These turn each job into a call of the task with its name.
CALL = '{"task":"', '","args":[]}'
TASKS = "name = 'tasks.default.default' where input is null and length(id) = 8 and owner = 'g'"


class Sqlite:
    """Counts the steps of SQLite's machine."""

    def __init__(self, request):
        self.db = sqlite3.connect(request.getfixturevalue("tmp_path") / "q.db", check_same_thread=False)

    def fill(self, first, end):
        key = KEY.replace("concat(", "cast(").replace(", 10000000 + n)", " || (10000000 + n) as blob)")
        numbers = f"with recursive t(n) as (select {first} union all select n + 1 from t where n + 1 < {end})"
        with self.db:
            self.db.execute(f"{numbers} insert into streamfw_job ({COLUMNS}) select {key}, {FACTS}, {TIME}, 0 from t")

    def analyze(self):
        self.db.execute("analyze")

    def cost(self, name, state, before, counting):
        return self.steps(list_query(SqliteDialect(), "created, id" if counting else "*", name, state, before, PAGE))

    def make_tasks(self):
        with self.db:
            self.db.execute(
                f"""update streamfw_job set input = cast('{CALL[0]}' || name || '{CALL[1]}' as blob), {TASKS}"""
            )

    def task_costs(self, task, state, before):
        queries = task_query(SqliteDialect(), task, state, before, PAGE), next_task_query(SqliteDialect(), task)
        return [self.steps(one) for one in queries]

    def steps(self, query):
        steps = []
        self.db.execute(*query).fetchall()  # compiles it
        self.db.set_progress_handler(lambda: steps.append(1), 1)
        self.db.execute(*query).fetchall()
        self.db.set_progress_handler(None, 1)
        return len(steps)


class MySql:
    """Counts the rows that the server asks InnoDB for."""

    def __init__(self, request):
        self.db = request.getfixturevalue("mysql").connect()

    def sql(self, statement):
        with self.db.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall()

    def fill(self, first, end):
        digits = "(" + " union all ".join(f"select {digit} d" for digit in range(10)) + ")"
        places = range(len(str(end - 1)))
        number = " + ".join(f"t{place}.d * {10**place}" for place in places)
        numbers = f"(select {number} n from {', '.join(f'{digits} t{place}' for place in places)}) t"
        rows = f"select {KEY}, {FACTS}, {TIME}, 0 from {numbers} where n >= {first} and n < {end} order by n"
        self.sql(f"insert into streamfw_job ({COLUMNS}) {rows}")

    def analyze(self):
        self.sql("analyze table streamfw_job")

    def reads(self):
        counters = dict(self.sql("show session status like 'Handler%'"))
        return sum(int(n) for name, n in counters.items() if name.startswith(("Handler_read", "Handler_icp_att")))

    def cost(self, name, state, before, counting):
        return self.rows(list_query(MySqlDialect(), "created, id" if counting else "*", name, state, before, PAGE))

    def make_tasks(self):
        self.sql(f"update streamfw_job set input = concat('{CALL[0]}', name, '{CALL[1]}'), {TASKS}")

    def task_costs(self, task, state, before):
        queries = task_query(MySqlDialect(), task, state, before, PAGE), next_task_query(MySqlDialect(), task)
        for one in queries:  # a visit to the row would read the whole input
            assert "Using index" in self.sql(f"explain format=traditional {fill_placeholders(*one)}")[0][-1].split("; ")
        return [self.rows(one) for one in queries]

    def rows(self, query):
        first, second = self.reads(), self.reads()  # the question itself reads rows
        self.sql(fill_placeholders(*query))
        return self.reads() - second - (second - first)


class Postgres:
    """Counts the entries of indexes and the rows of scans, with a plan for the values and with a generic one."""

    def __init__(self, request):
        self.db = psycopg.connect(request.getfixturevalue("database").dsn, autocommit=True)
        self.db.execute("alter table streamfw.job set (autovacuum_enabled = off)")
        for setting, value in PLANNER_SETTINGS.items():
            self.db.execute(f"set {setting} = {value}")
        for name in (one for one in STATEMENTS if one.startswith("list") or "task" in one):
            self.db.execute(f"prepare {name} as {STATEMENTS[name].replace('{schema}', 'streamfw')}")

    def fill(self, first, end):
        time = f"timestamptz 'epoch' + ({TIME}) * interval '1 microsecond'"
        rows = f"select {KEY}, {FACTS}, {time}, now() from generate_series({first}, {end - 1}) n"
        self.db.execute(f"insert into streamfw.job ({COLUMNS}) {rows}")

    def analyze(self):
        self.db.execute("analyze streamfw.job")

    def make_tasks(self):
        self.db.execute(f"update streamfw.job set input = concat('{CALL[0]}', name, '{CALL[1]}')::bytea, {TASKS}")

    def task_costs(self, task, state, before):
        values, costs = ", ".join(map(repr, [*before, PAGE, task.decode(), state])), []
        for mode in ("force_custom_plan", "force_generic_plan"):
            self.db.execute(f"set plan_cache_mode = {mode}")
            for statement in (f"task_positions({values})", f"next_task('{task.decode()}')"):
                ((plans,),) = self.db.execute(f"explain (analyze, format json) execute {statement}")
                scan = plans[0]["Plan"]
                while "Plans" in scan:
                    (scan,) = scan["Plans"]
                assert (scan["Node Type"], scan.get("Index Name")) == ("Index Scan", "job_list_task"), json.dumps(plans)
                costs.append(scan["Actual Rows"] + scan.get("Rows Removed by Filter", 0))
        return costs

    def cost(self, name, state, before, counting):
        equal, costs = {column: value for column, value in (("name", name), ("state", state)) if value}, []
        index = "_".join(["list", *equal])
        for mode in ("force_custom_plan", "force_generic_plan"):
            self.db.execute(f"set plan_cache_mode = {mode}")
            values = ", ".join(map(repr, [*before, PAGE, *equal.values()]))
            statement = f"{index}_positions" if counting else index
            ((plans,),) = self.db.execute(f"explain (analyze, buffers, format json) execute {statement}({values})")
            (scan,) = plans[0]["Plan"]["Plans"]
            kind = scan["Node Type"].replace(" Only", "")
            assert (kind, scan.get("Index Name")) == ("Index Scan", f"job_{index}"), json.dumps(plans)
            assert scan["Shared Hit Blocks"] + scan["Shared Read Blocks"] <= PAGE + 10
            costs.append(scan["Actual Rows"] + scan.get("Rows Removed by Filter", 0))
        return max(costs)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("size", [10_000, pytest.param(1_000_000, marks=pytest.mark.repetition)])
@pytest.mark.parametrize("kind", [Sqlite, MySql, Postgres], ids=["sqlite", "mysql", "postgres"])
async def test_a_page_reads_no_more_rows_in_a_large_table(kind, size, request):
    async with App(broker=store_url(kind.__name__.lower(), request)).running():
        pass

    def costs(server, count):
        cursors = {"first": (8 * 10**15, ""), "within a set": (START + 400, "10000600"), "last": (START, "10000050")}
        cursors["middle"] = START + count // 2 // 400 * 400, "2"
        cases = product((None, "usual", "rare", "none"), (None, "done", "dead", "running"), cursors)
        return {
            (name, state, at, counting): server.cost(name, state, cursors[at], counting)
            for name, state, at in cases
            for counting in ((False, True) if state else (False,))
        }

    def measure():
        server = kind(request)
        with closing(server.db):
            server.fill(0, 1000)
            server.analyze()
            small = costs(server, 1000)
            server.fill(1000, size)
            with_old_statistics = costs(server, size)
            server.analyze()
            return small, with_old_statistics, costs(server, size)

    small, *large = await asyncio.to_thread(measure)
    print("rows or steps at most:", [max(one.values()) for one in (small, *large)])
    assert max(small.values()) >= PAGE
    for measured in large:
        assert {case: (small[case], cost) for case, cost in measured.items() if cost > small[case]} == {}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("size", [5000, pytest.param(200_000, marks=pytest.mark.repetition)])
@pytest.mark.parametrize("kind", [Sqlite, MySql, Postgres], ids=["sqlite", "mysql", "postgres"])
async def test_a_list_of_one_task_reads_no_more_rows_in_a_large_table(kind, size, request):
    async with App(broker=store_url(kind.__name__.lower(), request)).running():
        pass

    def costs(server):
        cases = product((b"usual", b"rare", b"none"), ("done", "dead"), [(8 * 10**15, ""), (START, "10000050")])
        return [cost for case in cases for cost in server.task_costs(*case)]

    def measure():
        server, measured = kind(request), []
        with closing(server.db):
            for first, end in ((0, 1000), (1000, size)):
                server.fill(first, end)
                server.make_tasks()
                measured.append(costs(server))  # with the statistics of before
                server.analyze()
                measured.append(costs(server))
        return measured

    _, small, *large = await asyncio.to_thread(measure)
    print("rows or steps at most:", [max(one) for one in (small, *large)])
    assert max(small) >= PAGE
    for measured in large:
        assert [(before, cost) for before, cost in zip(small, measured, strict=True) if cost > before] == []
