"""The peer for tables of a service: the Rust crate ruststream-sqlx, with single-message handlers.

The crate takes the names of a table and its columns at compile time. So a scenario creates the table with `CREATE`,
fills it with `WARM` rows more than it measures, and calls `drain`. The ids start at 1, and each payload is a
`benchmarks.common.queue.Job` as JSON, with the id of its row.
"""

import functools
import hashlib
import shutil
import subprocess
import threading
from collections.abc import Iterable
from pathlib import Path

from benchmarks.harness import Sample, Window
from benchmarks.harness.document import ROOT

__all__ = ["CREATE", "FACTS", "NAME", "ROWS", "SETTINGS", "TABLE", "WARM", "drain", "each_once", "program"]

HERE = Path(__file__).resolve().parent
TABLE, WARM = "job", 100
PATIENCE = 240  # seconds
NAME = "ruststream-sqlx"
ROWS = 2000  # a small backlog favours it, because it slows down as deleted rows add up
FACTS = {NAME: "0.7.1"}
SETTINGS = (
    f"{NAME} is a Rust crate that claims one row at a time for a handler of single messages, while streamfw claims and "
    f"settles many rows per commit. The crate gets only {ROWS:,} messages, because it is slower with more."
)
CREATE = {
    "postgres": f"create table {TABLE} (id bigint primary key, leased_until timestamptz, payload bytea not null)",
    "mysql": f"create table {TABLE} (id bigint primary key, leased_until datetime(6), payload blob not null)",
    "sqlite": f"create table {TABLE} (id integer primary key, leased_until text, payload blob not null)",
}


@functools.cache
def program() -> Path:
    """Return the program, which is built once for each state of its source. Raises `RuntimeError` without cargo."""
    source = (HERE / "Cargo.toml").read_bytes() + (HERE / "src" / "main.rs").read_bytes()
    built = ROOT / ".cache" / "ruststream" / f"drain-{hashlib.sha256(source).hexdigest()[:12]}"
    if built.exists():
        return built
    if shutil.which("cargo") is None:
        raise RuntimeError(f"{NAME} needs cargo, with Rust 1.95 or later: install it with rustup")
    target = built.with_name("target")
    subprocess.run(["nice", "-n", "15", "cargo", "build", "--release", "--target-dir", target], cwd=HERE, check=True)
    shutil.copy(target / "release" / "drain", built)
    return built


def drain(url: str, form: str, workers: int, rows: int, *, server: int | None = None, session: str = "") -> Sample:
    """Empty the table, and measure its last `rows` rows. The rate is ``count / wall`` of the result.

    `url` is in the form of sqlx: ``postgres://..``, ``mysql://..`` or ``sqlite:PATH``. `server` is the pid of the
    database. `session` is SQL for each new connection. Raises `AssertionError` unless each row was handled once.
    """
    command = [str(program()), form, str(workers), str(WARM), str(rows), session]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def exchange(line: str, answer: str) -> None:
            assert process.stdout is not None
            print(line, file=process.stdin, flush=True)
            if process.stdout.readline().strip() != answer:
                raise AssertionError(f"ruststream-sqlx ({form}) failed, or was not {answer} within {PATIENCE} s")

        watchdog = threading.Timer(PATIENCE, process.kill)
        watchdog.start()
        try:
            exchange(url, "warm")
            with Window(server, [process.pid]) as window:
                exchange("go", "done")
            each_once(map(int, process.communicate()[0].split()), WARM + rows)
        finally:
            watchdog.cancel()
            process.kill()
    return window.sample(rows)


def each_once(ids: Iterable[int], rows: int) -> None:
    """Raise `AssertionError` unless these are the ids from 1 to `rows`, in any order."""
    handled = sorted(ids)
    if handled != list(range(1, rows + 1)):
        raise AssertionError(f"{len(handled)} messages handled, {len(set(handled))} different, of {rows}")
