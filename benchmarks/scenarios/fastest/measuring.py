"""One sample of a side."""

import time
from collections.abc import Sequence

from benchmarks.harness import Sample, Window
from benchmarks.harness.proc import compilers_cpu, compilers_cpu_since
from benchmarks.sides.work import COMPLETE, PATIENCE, WARM, Plan

from .grid import IDLE_CPU, Side
from .processes import Incomplete, consuming
from .servers import Backlog, Server

IDLE_SECONDS = 3


def drain(server: Server, side: Side, plan: Plan, other_pids: Sequence[int] = ()) -> Sample:
    """Measure from the end of the warm-up to the last stored outcome.

    The wait for a commit timer does not count, and neither does the CPU with which Java compiles a new server. That of
    the processes `other_pids` does.
    """
    with server.backlog(side, plan) as backlog, consuming(side.module, backlog.plan) as consumer:
        consumer.expect(WARM)
        window = Window(server.pid, [consumer.pid, *other_pids], watching=True)
        with Window(backlog.watcher, watching=True) as polling, window:
            compiled = compilers_cpu(server.pid)
            consumer.resume()
            consumer.expect(COMPLETE)
            if not server.settles_by_timer:
                _wait_until_settled(backlog, pause=0.01)
            compiling = compilers_cpu_since(server.pid, compiled)
        _wait_until_settled(backlog)
    sample = window.sample(plan.count - plan.warm)
    sample.server -= polling.sample(0).server + compiling
    return sample


def idle(server: Server, side: Side, plan: Plan) -> Sample:
    """Measure a side that has settled its messages, without its server."""
    with server.backlog(side, plan) as backlog, consuming(side.module, backlog.plan) as consumer:
        consumer.expect(WARM)
        consumer.resume()
        consumer.expect(COMPLETE)
        _wait_until_settled(backlog)
        with Window(clients=[consumer.pid], watching=True) as window:
            time.sleep(IDLE_SECONDS)
    sample = window.sample(plan.count)
    sample.extra[IDLE_CPU] = 1000 * sample.client / sample.wall
    return sample


def _wait_until_settled(backlog: Backlog, pause: float = 0.1) -> None:
    deadline = time.monotonic() + PATIENCE
    while not backlog.is_settled():
        if time.monotonic() > deadline:
            raise Incomplete(f"some handled messages were not settled within {PATIENCE} s")
        time.sleep(pause)
