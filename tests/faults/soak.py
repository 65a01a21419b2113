"""``make soak``: the fault suites in rounds, then a sample of the tests marked `soak`, `make fuzz` and `make lowest`.

Each round is written to docs/reliability/results.json at once, and `make docs` renders the page from that file. A round
that has passed does not run again while the packages' source stays the same, so the same command resumes a soak.
A round that fails ends its suite, and its directory is kept. The other suites still run, and the exit code is 1.
Failures stay in the results for good. Several soaks may run at once.

After a fix in a broker's package, repeat that broker's suites with --only. After a fix in the core, run --part 0.1.
If such a repeat is shorter than the run before it, the page shows both.
"""

from __future__ import annotations

import argparse
import os
import sqlite3
import statistics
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

from tests.faults.soak_origin import ROOT, Origin, here, is_in_history
from tests.faults.soak_results import Results, Run
from tests.faults.soak_sizes import SIZES
from tests.faults.soak_suites import CHECKS, SUITES, Suite
from tests.services._homes import noting_versions, run_directory

RESULTS = ROOT / "docs" / "reliability" / "results.json"
COMMAND = [sys.executable, "-m", "tests.faults.soak"]


@dataclass(frozen=True, slots=True)
class Job:
    """A suite that is to reach `rounds` rounds, of about `seconds` each."""

    suite: Suite[Any]
    run: Run
    rounds: int
    seconds: float

    @property
    def seconds_left(self) -> float:
        return max(0, self.rounds - len(self.run.rounds)) * self.seconds


def _job(suite: Suite[Any], results: Results, origin: Origin, arguments: argparse.Namespace) -> Job:
    size, record = SIZES[suite.name], results.latest(suite.name)
    run = Run(suite.what, origin, arguments.seed, size.rounds)
    run.follow(record, arguments.restart)
    rounds = max(1, round((size.large if arguments.large else size.rounds) * arguments.part))
    return Job(suite, run, rounds, statistics.mean(record.get("seconds") or [size.seconds]))


def _run_here(job: Job, results: Results) -> bool:
    """Run the rounds that have not passed yet, up to the first that fails. Return whether all have passed."""
    suite, run = job.suite, job.run
    if suite.uses_sqlite:
        run.servers.add(f"SQLite {sqlite3.sqlite_version}")
    for number in range(len(run.rounds), job.rounds):
        began, title = time.monotonic(), f"{suite.name} {number + 1}/{job.rounds}"
        directory = Path(tempfile.mkdtemp(prefix=f"streamfw-soak-{suite.name}-{number}-"))
        run.began()
        results.store(suite.name, run)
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
    options = ["--seed", str(arguments.seed), "--part", str(arguments.part)]
    options += [f"--{flag}" for flag in ("large", "restart") if getattr(arguments, flag)]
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
    add("--part", type=float, default=1.0, help="this share of each fault suite's rounds, but at least one round")
    add("--large", action="store_true", help="the larger numbers of rounds, and all marked tests")
    add("--at-once", type=int, default=1, metavar="N", help="run N suites at a time, the longest first")
    add("--seed", type=int, default=1)
    add("--restart", action="store_true", help="forget the rounds that passed, but not the failures")
    add("--plan", action="store_true", help="run nothing, and print what is left to do")
    arguments = parser.parse_args(words)
    if not 0 < arguments.part <= 1:
        parser.error("--part must be above 0 and at most 1, such as 0.1")
    if arguments.at_once < 1:
        parser.error("--at-once must be at least 1")
    return arguments


def main(words: Sequence[str] | None = None) -> int:
    suites = {suite.name: suite for suite in (*SUITES, *CHECKS)}
    arguments = _arguments(words, list(suites))
    names = arguments.only or (suites if arguments.part == 1 else [suite.name for suite in SUITES])
    results, origin = Results(RESULTS), here()
    jobs = [_job(suites[name], results, origin, arguments) for name in dict.fromkeys(names)]
    jobs = [job for job in jobs if len(job.run.rounds) < job.rounds]
    together = [job for job in jobs if arguments.at_once > 1 and not job.suite.alone]
    if arguments.plan:
        for job in jobs:
            print(f"{job.suite.name}: {len(job.run.rounds)} of {job.rounds} rounds done, {job.seconds:.0f} s each")
        shared = [job.seconds_left for job in together]
        seconds = max([sum(shared) / arguments.at_once, *shared])
        seconds += sum(job.seconds_left for job in jobs if job not in together)
        print(f"minutes left: {seconds / 60:.0f}")
        return 0
    results.note_missing_commits(is_in_history)
    try:
        failed = _run_side_by_side(together, arguments)
        for job in jobs:
            if job not in together and not _run_here(job, results):
                failed.append(job.suite.name)
    except KeyboardInterrupt:
        print("interrupted: the same command without --restart continues", file=sys.stderr)
        return 130
    if failed:
        print(f"failed: {', '.join(failed)}", file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
