"""Plays one round for each event, on two worker processes.

In a round, one task holds a lock, and others wait for it. Meanwhile further tasks succeed, fail and overrun their
timeouts. Then more tasks are enqueued, the event happens, and the holder is released.
"""

import os
import random
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from datetime import datetime
from pathlib import Path

import psutil
from django.core.management import call_command
from oracle import judge_order, judge_result, judge_runs, runs_of
from plan import PLACES, draw
from shop import tasks
from views import check_dashboard, command, judge_admin, judge_status

from streamfw.integrations.django.admin.store import run_on_store
from streamfw.jobs.listing import list_jobs

PATIENCE = 90


def remaining(problems):
    """Wait until `problems` yields nothing. Return what it still yields when the patience has ended."""
    deadline = time.monotonic() + PATIENCE
    while (found := list(problems())) and time.monotonic() < deadline:
        time.sleep(0.25)
    return found


def wait_for(what, items, condition):
    """Wait until all items meet the condition. Fail if none of the remaining ones does within the patience."""
    left = list(items)

    def unmet():
        left[:] = [item for item in left if not condition(item)]
        return left

    while left:
        before = len(left)
        assert len(remaining(unmet)) < before, f"not {what}: {left}"


def result_of(call):
    return getattr(tasks, call.kind.name).get_result(call.id)


def firing_times(schedule):
    page = run_on_store(lambda connection: list_jobs(connection, name=f"schedule.tasks.{schedule}", limit=1000))
    return [datetime.fromisoformat(job.id.partition("@")[2]).timestamp() for job in page.jobs]


class Worker(subprocess.Popen):
    def __init__(self, number):
        self.log = Path(f"worker{number}.log")
        self.orphans = []
        with self.log.open("w") as file:
            super().__init__([sys.executable, "manage.py", "streamfw", "run"], stdout=file, stderr=file)

    def family(self):
        process = psutil.Process(self.pid)
        return [process, *process.children(recursive=True)]

    def end(self, how):
        """Signal the worker alone, because its children have to end without help."""
        self.orphans = self.family()[1:]
        self.send_signal(how)

    def clean_up(self):
        if self.poll() is None:
            self.end(signal.SIGKILL)
        for process in self.orphans:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        self.wait()


class Scenario:
    def __init__(self, seed, stack):
        self.rng = random.Random(seed)
        self.stack = stack
        self.calls = []
        self.workers = []
        self.failures = []

    def start_worker(self):
        self.workers.append(Worker(len(self.workers)))
        self.stack.callback(self.workers[-1].clean_up)

    def living(self):
        return [worker for worker in self.workers if worker.poll() is None]

    def send(self, call):
        task = getattr(tasks, call.kind.name).using(queue_name=call.queue, priority=call.priority)
        return task.enqueue(self.calls.index(call), call.does, call.lock).id

    def enqueue(self, lock, does=None, run_in=None):
        call = draw(self.rng, lock, does, run_in)
        self.calls.append(call)
        call.id = self.send(call)
        return call

    def traffic(self, count):
        return [self.enqueue(self.rng.choice([None, "a", "b"])) for _ in range(count)]

    def judge_views(self, holder=None, waiters=()):
        ended = [call for call in self.calls if call is not holder and call not in waiters]
        wait_for("ended", ended, lambda call: result_of(call).is_finished)
        states = {call: result_of(call).status.capitalize() for call in ended} | dict.fromkeys(waiters, "Ready")
        if holder is not None:
            states[holder] = "Running"
        self.failures += remaining(lambda: [*judge_status(states), *judge_admin(states)])

    def round(self, event):
        holder = self.enqueue(event, "hold", self.rng.choice(PLACES))
        wait_for("begun", [holder], runs_of)
        waiters = [self.enqueue(holder.lock) for _ in range(10)]
        for run_in in PLACES:
            self.enqueue(self.rng.choice([None, "a"]), "overrun", run_in)
        self.traffic(10)
        self.judge_views(holder, waiters)
        for call in waiters:
            if call.kind.unique and self.send(call) != call.id:
                self.failures.append(f"was enqueued again while it waited: {call}")
        getattr(self, event)(holder)
        Path(f"release {holder.lock}").touch()
        self.judge_views()
        self.failures += judge_order(waiters)

    def kill(self, holder):
        pid = runs_of(holder)[-1].pid
        [victim] = [worker for worker in self.living() if pid in [process.pid for process in worker.family()]]
        for call in (holder, *self.traffic(6)):
            call.kills += 1
        victim.end(signal.SIGKILL)
        self.start_worker()
        self.wait_for_repetition(holder)

    def deploy(self, holder):
        old = self.living()
        for call in (holder, *self.traffic(6)):
            call.deploys += 1
        for worker in old:
            worker.end(signal.SIGTERM)
        for _ in old:
            self.start_worker()
        wait_for("stopped", old, lambda worker: worker.poll() is not None)
        self.wait_for_repetition(holder)

    def wait_for_repetition(self, holder):
        wait_for("begun again", [holder], lambda call: len(runs_of(call)) > 1)

    def pause(self, holder):
        """Pause the holder's queue. Pause one schedule itself, and the other through the queue of its task."""
        names = ["schedule.tasks.sound", "tasks.default.periodic", f"tasks.default.{holder.queue}"]
        since = []
        for name in names:
            command("pause", name)
            since.append(time.time())
        wait_for("paused", self.living(), lambda worker: f"resume {names[-1]} --group" in worker.log.read_text())
        held_back = [call for call in self.traffic(6) if call.queue == holder.queue]
        time.sleep(max(1, since[1] + 3 - time.time()))  # lets firings fall due
        if begun := runs_of(*held_back):
            self.failures.append(f"have begun in a pause: {begun}")
        until = time.time()
        for name in names:
            command("resume", name)
        for schedule, paused in zip(("sound", "broken"), since, strict=False):
            wait_for("fired", [schedule], lambda name: max(firing_times(name)) > until)
            if (saved := sum(paused < at < until for at in firing_times(schedule))) > 1:
                self.failures.append(f"the schedule {schedule} has saved up {saved} firings")

    def judge(self):
        for call in self.calls:
            self.failures += judge_result(call, result_of(call))
        self.failures += judge_runs(self.calls, {worker.pid for worker in self.workers})
        if len(self.living()) != 2:
            self.failures.append("a worker has ended by itself")
        self.slow_down_schedules()
        check_dashboard()

    def slow_down_schedules(self):
        """The dashboard shows a schedule's newest run. On a slow machine, that run ends only after the next began."""
        for worker in self.living():
            worker.end(signal.SIGTERM)
        os.environ["SCHEDULES_EVERY"] = "3600"
        self.start_worker()


def play(seed, events):
    print("the project is in", os.getcwd())
    call_command("migrate", verbosity=0)
    Path("trace").touch()
    with ExitStack() as stack:
        scenario = Scenario(seed, stack)
        stack.callback(lambda: print(*scenario.failures, sep="\n"))
        scenario.start_worker()
        scenario.start_worker()
        for event in events:
            scenario.round(event)
        scenario.judge()
    assert not scenario.failures
