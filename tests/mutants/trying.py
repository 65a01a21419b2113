"""A plugin that collects the tests once, and then forks to try each mutant. The parent has no threads."""

import faulthandler
import json
import math
import mmap
import os
import re
import signal
import tempfile
import time
import traceback
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

from planted import IS_ON

from tests.services import postgres

from .reaching import name_of
from .records import reached

STATE = Path.cwd().parent
RUN = str(os.getpid())


def pytest_addoption(parser):
    for name in ("--first", "--at-once", "--seconds"):
        parser.addoption(name, type=int)


def pytest_runtestloop(session):
    options = session.config.option
    items = {name_of(item): item for item in session.items}
    reaching = defaultdict(dict)
    for name, seconds, numbers in reached(STATE):
        if numbers and name in items:
            for number in numbers:
                reaching[number][items[name]] = seconds

    mutants = json.loads((STATE / "mutants.json").read_text())[: options.first]
    running = set()
    with postgres.shared(postgres.NEWEST, postgres.run_directory(f"run-{RUN}")):
        for number, mutant in enumerate(mutants):
            while len(running) >= options.at_once:
                running.discard(os.wait()[0])
            caught = STATE / f"{number}.caught"
            if caught.exists() and caught.read_text() not in items and not options.file_or_dir:
                caught.unlink()  # that test has moved to another command
            if not caught.exists():
                running.add(forked(judge, number, mutant, reaching[number], options.seconds))
        while running:
            running.discard(os.wait()[0])
    return True


def forked(function, *arguments):
    if pid := os.fork():
        return pid
    try:
        function(*arguments)
    except KeyboardInterrupt:
        os._exit(1)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def likeliest_first(mutant, durations):
    """Prefer tests that are quick, that share words with the mutant, and whose function and file have had few turns."""
    words = set(re.findall(r"[a-z]{4,}", mutant.lower())) - {"streamfw", "lost", "self", "none", "statement"}
    turns = Counter()
    costs = {}
    for item in sorted(durations, key=lambda item: (durations[item], item.nodeid)):
        turns.update([item.function, item.path])
        shared = sum(word[:5] in item.nodeid for word in words)
        costs[item] = (durations[item] + 0.05) * turns[item.function] * turns[item.path] ** 0.3 / 3**shared
    return sorted(costs, key=costs.get)


def judge(number, mutant, durations, seconds):
    """Record the test that catches the mutant, or those that pass. An earlier run's passes are not repeated."""
    record = STATE / f"{number}.survived"
    passed = set(json.loads(record.read_text())["passed"]) if record.exists() else set()
    left = [item for item in likeliest_first(mutant, durations) if name_of(item) not in passed]
    deadline = time.monotonic() + seconds
    while left and time.monotonic() < deadline:
        count, has_failed = run_apart(number, left, durations, deadline)
        passed.update(map(name_of, left[:count]))
        del left[:count]
        if has_failed and left:
            failed = left.pop(0)
            if is_caught_by(failed, number, durations):
                (STATE / f"{number}.caught").write_text(name_of(failed))
                return
    record.write_text(json.dumps({"passed": sorted(passed), "left": len(left)}))


def is_caught_by(item, number, durations):
    """A failure counts only if the test alone fails again, and passes without the mutant."""
    _, fails_again = run_apart(number, [item], durations, math.inf)
    return fails_again and run_apart(-1, [item], durations, math.inf) == (1, False)


def run_apart(number, items, durations, deadline):
    """Return how many tests have passed, and whether the next one has failed or hung."""
    with mmap.mmap(-1, 4) as progress, tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        Path(folder).chmod(0o711)
        os.environ["PYTEST_DEBUG_TEMPROOT"] = folder
        pid = forked(run, number, items, durations, deadline, progress)
        try:
            status = os.waitpid(pid, 0)[1]
        finally:
            with suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
        return int.from_bytes(progress[:]), status != 0


def run(number, items, durations, deadline, progress):
    os.setpgrp()
    for stream in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
    os.environ["TEST_MUTANT"] = str(number)
    IS_ON[number] = True
    session = items[0].session
    session.config.pluginmanager.unregister(name="tests.frozen")  # it would replace the timer below
    session.config.workerinput = {"testrunuid": RUN, "workerid": f"m{os.getpid()}"}
    for count, (item, following) in enumerate(zip(items, [*items[1:], None], strict=True), 1):
        faulthandler.dump_traceback_later(10 + 5 * durations[item], exit=True, file=2)
        is_last = time.monotonic() > deadline
        session.config.hook.pytest_runtest_protocol(item=item, nextitem=None if is_last else following)
        assert not session.testsfailed
        progress[:] = count.to_bytes(4)
        if is_last:
            return
