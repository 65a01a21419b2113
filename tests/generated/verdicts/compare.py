"""Runs the samples and generated programs on the last release and on today's code. Prints those that end differently.

The model changes with the manual, so it cannot tell that a new rule breaks a released program. Each printed program
must have ended wrongly on the release, or have an upgrade step in the changelog. The release comes from git's history.
"""

import argparse
import json
import os
import pickle
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.releases.history import NEWEST, RELEASES, ROOT, source_of

from .programs import Program, generate
from .samples import SAMPLES

PLACES = ["testapp", "memory", "sqlite"]
TRIES = 12  # some programs have a dozen endings on one release

Runs = dict[str, tuple[Program, str]]
"""A program and its place, by a title."""


def chosen_runs(seeds: range) -> Runs:
    runs = {}
    for title, programs in SAMPLES.items():
        for number, program in enumerate(programs, 1):
            runs[f"sample {number} of {title!r}"] = program, "testapp"
    for seed in seeds:
        runs[f"seed {seed}"] = generate(seed), PLACES[seed % len(PLACES)]
    return runs


def endings_on(packages: Path, runs: Runs) -> list[list[str]]:
    command = [sys.executable, "-P", "-m", "tests.generated.verdicts.endings", packages]
    env = os.environ | {"PYTHONPATH": f"{packages}{os.pathsep}{ROOT}"}
    return json.loads(subprocess.check_output(command, env=env, input=pickle.dumps(list(runs.values()))))


def differences(released: Path, runs: Runs) -> list[str]:
    """Timing decides which messages share a batch. So a program differs only if no two of its tries end alike."""
    old = {title: [] for title in runs}
    new = {title: [] for title in runs}
    for _ in range(TRIES):
        with ThreadPoolExecutor() as threads:
            endings = threads.map(endings_on, [released, ROOT], [runs, runs])
        for title, then, now in zip(runs, *endings, strict=True):
            old[title].append(then)
            new[title].append(now)
        runs = {title: run for title, run in runs.items() if not _agree(old[title], new[title])}
        if not runs:
            break
    return [_report(title, *run, old[title][0], new[title][0]) for title, run in runs.items()]


def _agree(old: list[list[str]], new: list[list[str]]) -> bool:
    """A program that fails on both sides has compared nothing."""
    return any(ending in old and not _has_failed(ending) for ending in new)


def _has_failed(ending: list[str]) -> bool:
    return ending[0].startswith("fails with")


def _report(title: str, program: Program, where: str, old: list[str], new: list[str]) -> str:
    lines = [f"{title}, on {where}: {program}"]
    for side, extra in ("the release", Counter(old) - Counter(new)), ("today", Counter(new) - Counter(old)):
        for effect, count in extra.items():
            times = f" ({count} times)" if count > 1 else ""
            lines.append(f"  only {side}: {effect}{times}")
    if old == new:
        lines.append(f"  both: {old[0]}")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=300, help="the number of generated programs (default: 300)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: 0)")
    options = parser.parse_args()

    runs = chosen_runs(range(options.first, options.first + options.seeds))
    reports = differences(source_of(NEWEST) / "packages", runs)
    print(*reports, f"{len(reports)} of {len(runs)} programs end differently than on {RELEASES[NEWEST]}", sep="\n\n")
    return 1 if reports else 0


if __name__ == "__main__":
    sys.exit(main())
