"""Django's tasks on Postgres, beside other backends. All run in one environment with Django 6, which is made once."""

import asyncio
import json
import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks.common import queue
from benchmarks.harness import ROOT, Case, Run, Sample, Scenario, Window
from benchmarks.harness.tables import figure, markdown, rate, ratio
from tests.services.postgres import OwnPostgres

PROJECT = ROOT / "benchmarks" / "peers" / "django_project"
PYTHON = ROOT / ".cache" / "django" / "bin" / "python"
OURS = "streamfw"
IN_CHILDREN = "in child processes"


class Backend(NamedTuple):
    """`done`: the condition of a row of `table` whose result is stored. `backlog`: tasks for about two seconds."""

    worker: str
    table: str
    done: str
    backlog: int


BACKENDS = {
    OURS: Backend("streamfw run", "streamfw.job", "state = 'done'", 12_000),
    IN_CHILDREN: Backend("streamfw run", "streamfw.job", "state = 'done'", 3000),
    "by hand": Backend("by_hand", "by_hand", "state = 'done'", 30_000),
    "django-tasks-db": Backend(
        "db_worker --no-startup-delay --no-reload --interval 0.1 --verbosity 0",
        "django_tasks_database_dbtaskresult",
        "status = 'SUCCESSFUL'",
        1000,
    ),
    "django-ox": Backend("ox_worker --interval 0.1 --verbosity 0", "django_ox_oxtask", "status = 'SUCCESSFUL'", 1000),
}


class Site:
    """The project with one backend, and its process that enqueues."""

    def __init__(self, who: str, server: OwnPostgres, loop: str, stack: ExitStack) -> None:
        facts, self._backend = server.facts, BACKENDS[who]
        database = {"HOST": facts.host, "PORT": facts.port, "NAME": facts.database}
        self._gate = Path(stack.enter_context(TemporaryDirectory())) / "gate"
        os.mkfifo(self._gate)
        self._environment = os.environ | {
            "BENCH_GATE": str(self._gate),
            "BENCH_WHO": who,
            "BENCH_DATABASE": json.dumps(database | {"USER": facts.user, "PASSWORD": facts.password}),
            "STREAMFW_LOG_LEVEL": "warning",
            "STREAMFW_UVLOOP": str(loop == "uvloop").lower(),
        }
        self._server = server
        self._publisher = stack.enter_context(self._started("publish"))
        self.versions: dict[str, str] = json.loads(_answer(self._publisher))

    @contextmanager
    def _started(self, command: str) -> Iterator[subprocess.Popen[str]]:
        line, pipe = [str(PYTHON), "manage.py", *command.split()], subprocess.PIPE
        with subprocess.Popen(line, cwd=PROJECT, env=self._environment, stdin=pipe, stdout=pipe, text=True) as process:
            try:
                yield process
            finally:
                process.kill()

    def _sql(self, statement: str) -> int:
        return asyncio.run(queue.ask(self._server.facts.dsn, statement))

    def _clear(self) -> None:
        self._sql(f"truncate {self._backend.table}, streamfw.message cascade")
        asyncio.run(self._server.facts.administer("checkpoint"))

    def _publish(self, count: int, together: int, marked: bool = False) -> None:
        print(json.dumps([count, together, marked]), file=self._publisher.stdin, flush=True)
        _answer(self._publisher)

    def enqueue(self, count: int) -> Sample:
        """Enqueue tasks one by one, with a commit for each."""
        self._publish(10, together=1)  # the first ones import and prepare
        self._clear()
        with Window(self._server.server.pid(), [self._publisher.pid]) as window:
            self._publish(count, together=1)
        if (stored := self._sql(f"select count(*) from {self._backend.table}")) != count:
            raise RuntimeError(f"{stored} of {count} tasks are stored")
        return window.sample(count)

    def drain(self, count: int) -> Sample:
        """Let one worker run a backlog, until the last result is stored."""
        self._clear()
        self._publish(count, count, marked=True)
        self._sql(f"vacuum analyze {self._backend.table}, streamfw.message")
        done = f"select count(*) from {self._backend.table} where {self._backend.done}"
        with self._started(self._backend.worker) as worker:
            while _answer(worker) != "first":
                pass
            with Window(self._server.server.pid(), [worker.pid]) as window:
                self._gate.write_bytes(b"")
                while _answer(worker) != "last":
                    pass
                deadline = time.monotonic() + 60
                while self._sql(done) < count:
                    if time.monotonic() > deadline:
                        raise RuntimeError("some tasks have not succeeded")
        return window.sample(count)


def _answer(process: subprocess.Popen[str]) -> str:
    if process.stdout is None or not (line := process.stdout.readline()):
        raise RuntimeError(f"{process.args!r} has ended")
    return line.strip()


def scenario(loop: str) -> Scenario:
    """The scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        if not (PYTHON.parents[1] / "installed").exists():
            subprocess.run([PROJECT / "install"], check=True)
        with queue.server() as postgres, ExitStack() as stack:
            sites = {who: Site(who, postgres, loop, stack) for who in BACKENDS}
            facts.update(asyncio.run(queue.settings_of(postgres.facts.dsn)), **sites[OURS].versions)
            found = [
                Case(name=f"run: {who}", run=site.drain, count=BACKENDS[who].backlog, passes=True)
                for who, site in sites.items()
            ]
            found += [
                Case(name=f"enqueue: {who}", run=site.enqueue) for who, site in sites.items() if who != IN_CHILDREN
            ]
            yield found

    about = (
        "A task of `django.tasks` doubles a number, and its result is stored. In *run*, the backend's own command "
        "empties a backlog, one task at a time. In *enqueue*, one process enqueues tasks one by one, with a "
        "commit for each. All backends have persistent connections, and do not log successful "
        "tasks. The peers commit twice per task. streamfw and the loop by hand claim many tasks at once, and store "
        "many results with one commit. The case *in child processes* is streamfw with the option `run_in`."
    )
    return Scenario(name="django_tasks", title="Django tasks", about=about, cases=cases, minutes=2.5, facts=facts)


def section(run: Run) -> str:
    """Return the table for the page."""
    rows = []
    for case in run.cases:
        ours = run.case(f"{case.name.partition(':')[0]}: {OURS}")
        times = "" if case.name == ours.name else ratio(ours.speeds, case.speeds)
        rows.append([case.name, rate(case), times, figure(case.cpu_us)])
    return markdown(["case", "tasks/s", "streamfw's multiple", "CPU µs"], rows)
