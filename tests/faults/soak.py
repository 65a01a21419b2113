"""``make soak``: the fault suites, in rounds.

Each round is written to docs/project/reliability/results.json at once, and `make docs` renders the page from that file.
A round that has passed does not run again while the packages' source stays the same, so the same command resumes a
soak. A round that fails ends its suite, and its directory is kept. The other suites still run, and the exit code is 1.

After a fix, repeat the suites that run the changed code with --only. The file has their commits. Without --only, a soak
on a changed source replaces all results.
"""

import argparse
import os
import sqlite3
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.faults.soak_origin import ROOT, here
from tests.faults.soak_results import Results, Run
from tests.faults.soak_suites import SUITES, Suite
from tests.services._homes import noting_versions, run_directory

RESULTS = ROOT / "docs/project/reliability/results.json"
COMMAND = [sys.executable, "-m", "tests.faults.soak"]


@dataclass(frozen=True, slots=True)
class Job:
    """A suite and its run so far."""

    suite: Suite[Any]
    run: Run

    @property
    def seconds_left(self) -> int:
        return (self.suite.rounds - len(self.run.rounds)) * self.suite.seconds


def _unfinished_jobs(results: Results, arguments: argparse.Namespace) -> list[Job]:
    origin = here()
    jobs = []
    for suite in SUITES:
        if arguments.only and suite.name not in arguments.only:
            continue
        run = Run(suite.what, origin, arguments.seed, suite.rounds)
        if not arguments.restart:
            run.resume(results.latest(suite.name))
        if len(run.rounds) < suite.rounds:
            jobs.append(Job(suite, run))
    return jobs


def _print_plan(together: Sequence[Job], alone: Sequence[Job], at_once: int) -> None:
    for job in (*together, *alone):
        print(f"{job.suite.name}: {len(job.run.rounds)} of {job.suite.rounds} rounds done, {job.suite.seconds} s each")

    shared = [job.seconds_left for job in together]
    seconds = max([sum(shared) / at_once, *shared])
    seconds += sum(job.seconds_left for job in alone)
    print(f"minutes left: {seconds / 60:.0f}")


def _run_here(job: Job, results: Results) -> bool:
    """Run the rounds that have not passed yet, up to the first that fails. Return whether all have passed."""
    suite = job.suite
    run = job.run
    if suite.uses_sqlite:
        run.servers.add(f"SQLite {sqlite3.sqlite_version}")
    for number in range(len(run.rounds), suite.rounds):
        began = time.monotonic()
        title = f"{suite.name} {number + 1}/{suite.rounds}"
        directory = Path(tempfile.mkdtemp(prefix=f"streamfw-soak-{suite.name}-{number}-"))
        with noting_versions() as versions:
            try:
                with suite.server(run_directory(f"soak-{suite.name}-{os.getpid()}")) as server:
                    counts = suite.run(server, directory, run.seed * 1000 + number)
            except BaseException as error:  # pytest's failures and a cancellation are no `Exception`
                if _is_interruption(error):
                    raise KeyboardInterrupt from None
                traceback.print_exc()
                print(f"{title} FAILED; its files are in {directory}", flush=True)
                run.failed(error)
            else:
                run.passed(counts, time.monotonic() - began)
                print(f"{title}: {counts} in {run.seconds[-1]} s", flush=True)
        run.servers |= versions
        results.store(suite.name, run)
        if len(run.rounds) == number:
            return False
    return True


def _is_interruption(error: BaseException | None) -> bool:
    """Ctrl-C also reaches the servers, so a round may raise another error while it cleans up."""
    if error is None:
        return False
    if isinstance(error, BaseExceptionGroup) and any(map(_is_interruption, error.exceptions)):
        return True
    return isinstance(error, KeyboardInterrupt) or _is_interruption(error.__context__)


def _run_side_by_side(jobs: Sequence[Job], arguments: argparse.Namespace) -> list[str]:
    """Run each job in a process of its own, the longest first. Return the names of those that failed."""
    options = ["--seed", str(arguments.seed)]
    names = [job.suite.name for job in sorted(jobs, key=lambda job: -job.seconds_left)]
    threads = ThreadPoolExecutor(arguments.at_once)
    try:
        codes = threads.map(lambda name: subprocess.call([*COMMAND, *options, "--only", name], cwd=ROOT), names)
        return [name for name, code in zip(names, codes, strict=True) if code]
    finally:
        threads.shutdown(cancel_futures=True)


def _arguments(words: Sequence[str] | None, names: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", choices=names, metavar="SUITE", nargs="+", action="extend", help=f"of {', '.join(names)}")
    add("--at-once", type=int, default=1, metavar="N", help="run N suites at a time, the longest first")
    add("--seed", type=int, default=1)
    add("--restart", action="store_true", help="forget the recorded rounds and failures of these suites")
    add("--plan", action="store_true", help="run nothing, and print what is left to do")
    arguments = parser.parse_args(words)
    if arguments.at_once < 1:
        parser.error("--at-once must be at least 1")
    return arguments


def main(words: Sequence[str] | None = None) -> int:
    arguments = _arguments(words, [suite.name for suite in SUITES])
    results = Results(RESULTS)
    jobs = _unfinished_jobs(results, arguments)
    together = [job for job in jobs if arguments.at_once > 1 and not job.suite.alone]
    alone = [job for job in jobs if job not in together]
    if arguments.plan:
        _print_plan(together, alone, arguments.at_once)
        return 0

    # Stored first, so that an interrupted run shows no figures of the run before it.
    for job in jobs:
        results.store(job.suite.name, job.run)

    try:
        failed = _run_side_by_side(together, arguments)
        for job in alone:
            if not _run_here(job, results):
                failed.append(job.suite.name)
    except KeyboardInterrupt:
        print("interrupted: the same command without --restart continues", file=sys.stderr)
        return 130
    if failed:
        print(f"failed: {', '.join(failed)}", file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
