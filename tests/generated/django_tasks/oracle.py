"""The promises of the manual about results and runs. Each judge yields a sentence for each broken one."""

import itertools
import json
from dataclasses import dataclass
from pathlib import Path

from plan import QUEUES


@dataclass
class Run:
    id: str
    pid: int
    began: float
    last_seen: float = 0.0


def runs_of(*calls):
    """Return the runs of these calls, in the order of their start."""
    runs = {}
    for line in Path("trace").read_text().split("\n")[:-1]:
        run, id, pid, at = json.loads(line)
        runs.setdefault(run, Run(id, pid, at)).last_seen = at
    ids = {call.id for call in calls}
    return sorted((run for run in runs.values() if run.id in ids), key=lambda run: run.began)


def expected(call, lost):
    """Return the status, attempts and errors of a call. `lost`: the attempts that a kill has ended."""
    errors = []
    for attempt in itertools.count(1):
        if attempt in lost:  # it counts, but the task runs again even if it was the last
            errors.append("WorkerLost")
            continue
        if call.does == "overrun":
            errors.append("TimeoutError")
        elif call.does == "fail" or (call.does == "fail once" and attempt == 1):
            errors.append("ValueError")
        else:
            return "SUCCESSFUL", attempt, errors
        if attempt >= call.kind.attempts:
            return "FAILED", attempt, errors


def judge_result(call, result):
    errors = [error.exception_class_path.rpartition(".")[2] for error in result.errors]
    lost = [attempt for attempt, error in enumerate(errors, 1) if error == "WorkerLost"]
    if len(lost) > call.kills or (call.does == "hold" and len(lost) < call.kills):
        yield f"has lost {len(lost)} attempts: {call}"
    found = result.status.value, result.attempts, errors
    if found != expected(call, lost):
        yield f"has ended as {found}, not {expected(call, lost)}: {call}"
    if result.status == "SUCCESSFUL" and result.return_value != result.args[0]:
        yield f"has returned {result.return_value}: {call}"
    if len(runs_of(call)) > result.attempts + call.deploys:
        yield f"has begun {len(runs_of(call))} times in {result.attempts} attempts: {call}"


def judge_runs(calls, worker_pids):
    by_id = {call.id: call for call in calls}
    runs = runs_of(*calls)
    for earlier, later in itertools.combinations(runs, 2):
        first, second = by_id[earlier.id], by_id[later.id]
        exclude_each_other = first is second or (first.lock is not None and first.lock == second.lock)
        if exclude_each_other and later.began < earlier.last_seen:
            yield f"overlap of {earlier} and {later}: {first}, {second}"
    for run in runs:
        if (run.pid in worker_pids) != (by_id[run.id].kind.run_in == "thread"):
            yield f"has run in the wrong process: {by_id[run.id]}"


def judge_order(waiters):
    """Judge calls that have all waited for one lock. They are in the order of their enqueue."""
    for queue in QUEUES:
        in_line = sorted((call for call in waiters if call.queue == queue), key=lambda call: -call.priority)
        ids = [call.id for call in in_line]
        places = list(dict.fromkeys(ids.index(run.id) for run in runs_of(*in_line)))
        if places != list(range(len(ids))):
            yield f"the waiters of {queue} have begun in the order {places}: {in_line}"
