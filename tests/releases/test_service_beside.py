"""A whole service is deployed beside its former release, replaces it, and is rolled back, all under traffic."""

import json
import os
import shutil
import subprocess
import sys
from collections import Counter, defaultdict
from contextlib import ExitStack
from datetime import timedelta
from itertools import pairwise, product
from uuid import uuid4

import psycopg
import pytest

from streamfw import __version__
from tests.helpers import PATIENCE, eventually_blocking

from .history import HERE, OLD_PYTHON, RELEASES

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.timeout(300)]

TABLES = """
create table placed (number int, version text, gate text, delay int, at float8);
create table ledger (kind text, number int, key text, version text, position serial);
create table firing (at timestamptz, version text);
"""
BOOKED = ["payments", "receipts", "transfers", "refunds", "exports"]
RETRIED = ["payments", "transfers", "mails", "exports"]


class Side:
    """The service on one release: its commands, and at most one worker process."""

    def __init__(self, version, python, variables, service):
        self.version = version
        self.python = python
        self.variables = os.environ | variables
        self.service = service
        self.log = service.folder / f"{version}.log"
        self.worker = None

    def run(self, *arguments):
        command = [self.python, *arguments]
        done = subprocess.run(command, cwd=self.service.folder, env=self.variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
        return done.stdout

    def command(self, *arguments):
        return self.run("-m", "streamfw.cli", *arguments)

    def migrate(self):
        self.command("postgres", "migrate", "--app", "shop:app")

    def start(self):
        with self.log.open("a") as log:
            self.worker = subprocess.Popen(
                [self.python, "shop.py", "work"],
                cwd=self.service.folder,
                env=self.variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self.service.cleanup.enter_context(self.worker)
        self.service.cleanup.callback(self.worker.kill)
        assert self.answer() == self.version

    def answer(self):
        line = self.worker.stdout.readline()
        assert line, self.log.read_text()[-4000:]
        return json.loads(line)

    def ask(self, command):
        print(command, file=self.worker.stdin, flush=True)
        return self.answer()

    def stop(self):
        self.worker.stdin.close()
        assert self.worker.wait(PATIENCE) == 0, self.log.read_text()[-4000:]


class Service:
    """What the processes of both releases share, and the steps of a deploy."""

    def __init__(self, name, folder, sql, cleanup):
        self.name = name
        self.folder = folder
        self.sql = sql
        self.cleanup = cleanup

    def rows(self, query, *values):
        return self.sql.execute(query, values).fetchall()

    def lines(self, file):
        """Return the complete lines, because a process may be writing one."""
        return (self.folder / file).read_text().split("\n")[:-1]

    def calls(self):
        """Return the calls of the handlers by kind and number."""
        found = defaultdict(list)
        for call in map(json.loads, self.lines("calls.jsonl")):
            found[call["kind"], call["number"]].append(call)
        return found

    def mailed(self):
        """Return the numbers of the mails that were sent. Their handler has an inbox, but no transaction."""
        calls = map(json.loads, self.lines("calls.jsonl"))
        return [call["number"] for call in calls if call["kind"] == "mails" and not call["failed"]]

    def until_none(self, find_missing):
        try:
            eventually_blocking(lambda: not find_missing())
        except AssertionError:
            logs = [log.read_text()[-2000:] for log in self.folder.glob("*.log")]
            pytest.fail("\n".join([*logs, f"missing: {find_missing()}"]))

    def until_fired(self, side):
        eventually_blocking(lambda: self.rows("select from firing where version = %s", side.version))

    def until_retried(self, side, gate):
        """Wait until `side` has failed twice at each message of the gate, so that its count of attempts shows."""
        ((number,),) = self.rows("select number from placed where gate = %s", gate)

        def missing():
            calls = self.calls()
            return [kind for kind in RETRIED if [call["by"] for call in calls[kind, number]].count(side.version) < 2]

        self.until_none(missing)

    def hold(self, side, gate):
        """Let `side`, which runs alone, make waiting retries and a dead letter."""
        side.ask(f"hold {gate}")
        self.until_retried(side, gate)
        listing = ("dlq", "list", f"{self.name}.refunds.dead", "--app", "shop:app", "--json")
        eventually_blocking(lambda: "not yet" in side.command(*listing))

    def count_placed(self):
        return self.rows("select count(*) from placed")[0][0]

    def until_handled_by(self, side, other):
        """Wait until `side` has handled new orders of both. Unless `other` pauses, a server may always prefer it."""
        other.ask("pause")
        since = self.count_placed()
        wanted = set(product(BOOKED, [side.version, other.version], [side.version]))
        query = "select kind, placed.version, ledger.version from ledger join placed using (number) where number >= %s"
        self.until_none(lambda: wanted - set(self.rows(query, since)))
        other.ask("resume")

    def share_the_work(self, first, second):
        self.until_handled_by(second, first)
        self.until_handled_by(first, second)
        enough = self.count_placed() + 20
        eventually_blocking(lambda: self.count_placed() >= enough)

    def take_over(self, side, gate):
        """Let `side`, which runs alone, finish what the other release has held, and skip what that one has marked."""
        self.until_retried(side, gate)
        (self.folder / gate).touch()
        side.command("dlq", "requeue", f"{self.name}.refunds.dead", "--all", "--app", "shop:app")
        ((number,),) = self.rows("select number from placed where gate = %s", gate)
        wanted = {(kind, side.version) for kind in BOOKED}
        self.until_none(lambda: wanted - set(self.rows("select kind, version from ledger where number = %s", number)))
        eventually_blocking(lambda: number in self.mailed())
        copies = set(side.ask(f"repeat {gate}"))
        self.until_none(lambda: copies - set(self.lines("copies.txt")))
        self.until_fired(side)

    def finish(self, side):
        side.ask("quiet")
        numbers = [number for (number,) in self.rows("select number from placed")]
        self.until_none(lambda: set(product(BOOKED, numbers)) - set(self.rows("select kind, number from ledger")))
        self.until_none(lambda: set(numbers) - set(self.mailed()))
        return numbers


def assert_effects_once(service, numbers):
    booked = service.rows("select kind, number from ledger where number = any(%s)", numbers)
    assert Counter(booked) == Counter(product(BOOKED, numbers))
    assert Counter(service.mailed()) == Counter(numbers)


def assert_order_by_key(service):
    query = "select array_agg(number order by position) from ledger where kind = 'transfers' group by key"
    for (numbers,) in service.rows(query):
        assert numbers == sorted(numbers)


def assert_attempts_and_delays(service, numbers):
    calls = service.calls()
    for (number,), kind in product(service.rows("select number from placed where gate <> '.'"), RETRIED):
        tries = calls[kind, number]
        assert [call["attempt"] for call in tries] == list(range(1, len(tries) + 1)), tries
        assert min(later["at"] - earlier["at"] for earlier, later in pairwise(tries)) > 0.95, tries
    for number, due in service.rows(
        "select number, at + delay from placed where delay > 0 and number = any(%s)", numbers
    ):
        assert calls["payments", number][0]["at"] > due - 0.05


def assert_each_firing_once(service):
    times = [at for (at,) in service.rows("select at from firing order by at")]
    assert {later - earlier for earlier, later in pairwise(times)} == {timedelta(seconds=1)}


def assert_jobs(service, numbers, *sides):
    calls = service.calls()
    expected = [["done", calls["exports", number][-1]["attempt"], True] for number in sorted(numbers)]
    for side in sides:
        assert json.loads(side.run("shop.py", str(len(numbers)))) == expected


def variables_for(kind, name, database, request):
    variables = {"STREAMFW_NAME": name, "LEDGER_URL": database.dsn}
    if kind == "postgres":
        return variables | {"STREAMFW_BROKERS__DEFAULT__URL": database.dsn}
    variables |= {"STREAMFW_STORE": "db", "STREAMFW_BROKERS__DB__URL": database.dsn}
    variables["STREAMFW_BROKERS__DEFAULT__URL"] = request.getfixturevalue(kind).url
    if kind == "kafka":
        variables |= {"STREAMFW_BROKERS__DEFAULT__CREATE_TOPICS": "true", "STREAMFW_BROKERS__DEFAULT__PARTITIONS": "2"}
    return variables


@pytest.mark.cases("repetition", creator="today")
@pytest.mark.cases("repetition", kind=["kafka", "rabbit"])
@pytest.mark.parametrize("creator", ["release", "today"])
@pytest.mark.parametrize("kind", ["postgres", "kafka", "rabbit"])
def test_a_deploy_and_its_rollback(release, kind, creator, database, request, tmp_path):
    """The `creator` makes the tables, queues and topics. The other one joins it, runs alone, and is replaced again."""
    name = f"shop-{uuid4().hex[:8]}"
    variables = variables_for(kind, name, database, request)
    shutil.copy(HERE / "service_beside.py", tmp_path / "shop.py")
    (tmp_path / "calls.jsonl").touch()
    (tmp_path / "copies.txt").touch()

    with psycopg.connect(database.dsn, autocommit=True) as sql, ExitStack() as cleanup:
        sql.execute(TABLES)
        service = Service(name, tmp_path, sql, cleanup)
        old = Side(f"{RELEASES[release.name]}.0", OLD_PYTHON, variables | release.variables, service)
        new = Side(__version__, sys.executable, variables, service)
        first, second = (old, new) if creator == "release" else (new, old)

        first.migrate()
        first.start()
        service.hold(first, "before")
        service.until_fired(first)

        second.migrate()
        new.command("check", "--connect", "shop:app")
        second.start()
        service.share_the_work(first, second)

        first.stop()
        service.take_over(second, "before")
        service.hold(second, "after")
        second.stop()

        first.migrate()
        first.command("postgres", "status", "--app", "shop:app")
        first.start()
        service.take_over(first, "after")
        numbers = service.finish(first)
        first.stop()

        assert_effects_once(service, numbers)
        assert_order_by_key(service)
        assert_attempts_and_delays(service, numbers)
        assert_each_firing_once(service)
        assert_jobs(service, numbers, old, new)
