"""Plant a seeded sample of one-line bugs, and list those that the tests of `make test` do not notice.

A second run with the same seed keeps the mutated source, takes today's tests, and tries the survivors again.
"""

import argparse
import filecmp
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from . import records
from .planting import Trees, plant
from .planting_sql import plant_sql

ROOT = Path(__file__).resolve().parents[2]
# The mutants lie in the core, SQLite and Postgres, so tests on other servers would only take time.
OTHER_SERVERS = "postgres15 or pgbouncer or mysql or kafka or rabbit or redis or nats or tools"


def copy_files(folder, copy):
    """Return the names of the files that are new, changed or gone."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", folder]
    changed = []
    for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0"):
        if not (ROOT / name).is_file():
            continue
        if not (copy / name).exists() or not filecmp.cmp(ROOT / name, copy / name):
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, copy / name)
            changed.append(name)
    for path in list((copy / folder).rglob("*.py")):
        name = str(path.relative_to(copy))
        if not (ROOT / name).exists():
            path.unlink()
            changed.append(name)
    return changed


def plant_sample(copy, seed, count):
    """Plant a third of the mutants in SQL, and describe all."""
    trees = Trees()
    mutants = plant(copy, trees, seed, count - count // 3)
    mutants += plant_sql(copy, trees, seed, range(len(mutants), count))
    trees.write()
    shutil.copy(ROOT / "tests/mutants/planted.py", copy)
    return mutants


def run_pytest(copy, plugin, *arguments):
    """Failures are expected, because some tests read the source. Those tests judge no mutant."""
    command = [sys.executable, "-m", "pytest", "-q", "--tb=no", "--command=test", "-p", f"tests.mutants.{plugin}"]
    process = subprocess.Popen([*command, *arguments], cwd=copy, env={**os.environ, "PYTHONPATH": str(copy)})
    try:
        code = process.wait()
    except KeyboardInterrupt:
        process.wait()  # it has got Ctrl-C too, and stops its servers
        raise SystemExit("interrupted; run the same command to continue") from None
    if code == pytest.ExitCode.NO_TESTS_COLLECTED:
        raise SystemExit("`make test` has no tests at these paths")
    if code not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        raise SystemExit(f"pytest has ended with code {code} in {copy}")


def positive(text):
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is no whole number above 0")
    return int(text)


def path_in_tests(text):
    """Spell it from the root, as the records do. An absolute path would lead out of the mutated copy."""
    file, separator, case = text.partition("::")
    path = Path(file).resolve()
    if not path.exists() or not path.is_relative_to(ROOT / "tests"):
        raise argparse.ArgumentTypeError(f"{file!r} is no file or folder in tests")
    return f"{path.relative_to(ROOT)}{separator}{case}"


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("paths", nargs="*", type=path_in_tests, help="run only these tests, such as the changed ones")
    parser.add_argument("--seed", type=int, default=1, help="chooses the sample (default: 1)")
    parser.add_argument("--count", type=positive, help="mutants of a new sample (default: 150)")
    parser.add_argument("--first", type=positive, default=sys.maxsize, help="try only so many; the rest stay unseen")
    parser.add_argument("--seconds", type=positive, default=60, help="for the tests of each mutant (default: 60)")
    parser.add_argument("--workers", type=positive, default=6, help="processes (default: 6)")
    parser.add_argument("--rest", action="store_true", help="add the tests of `make test-rest` that need only Postgres")
    given = parser.parse_args()
    chosen = given.paths
    if given.rest:
        chosen = ["--command=test-rest", "-m", f"not ({OTHER_SERVERS})", *given.paths]

    state = ROOT / ".cache/mutants" / str(given.seed)
    copy = state / "checkout"
    if (state / "mutants.json").exists():
        count = len(json.loads((state / "mutants.json").read_text()))
        if given.count not in (None, count):
            parser.error(f"this sample has {count} mutants: leave out --count, give another --seed, or remove {state}")
        print(f"continuing the sample of {count} in {state}; remove that folder to mutate today's source", flush=True)
        if changed := copy_files("tests", copy):
            records.forget_files(state, changed)
    else:
        copy_files(".", copy)
        (state / "mutants.json").write_text(json.dumps(plant_sample(copy, given.seed, given.count or 150)))

    reached_by_all = state / "reached-by-all"
    if reached_by_all.exists() and reached_by_all.read_text() != str(given.rest):
        reached_by_all.unlink()
    covers_all = reached_by_all.exists() or not given.paths
    if given.paths or not reached_by_all.exists():
        reached_by_all.unlink(missing_ok=True)
        records.forget_passes(state, given.paths)
        records.forget_reach(state, given.paths or ["tests"])
        run_pytest(copy, "reaching", f"-n{given.workers}", "--dist=loadgroup", *chosen)
    if covers_all:
        reached_by_all.write_text(str(given.rest))
    print("trying the mutants", flush=True)
    limits = [f"--first={given.first}", f"--at-once={given.workers}", f"--seconds={given.seconds}"]
    run_pytest(copy, "trying", "-q", "--no-summary", "--capture=sys", "-p", "no:faulthandler", *limits, *chosen)
    records.report(state, given.first)


if __name__ == "__main__":
    main()
