"""Notices a machine that does something else.

Our processes are this one, the detached servers that work in its run directory, and their descendants. The CPU of all
others counts against a sample, and so does the time that the hypervisor takes. Kernel threads do not count, because
they write our servers' files.

On a virtual machine that is never quiet, `steal` disregards up to that share of a core if the hypervisor takes it. Each
sample records what others used, and the page counts the samples above `ALLOWED`.
"""

import functools
import os
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from .cases import Sample
from .proc import TICK, stat

ALLOWED = 0.1  # of one core
HYPERVISOR = "the hypervisor"
ATTEMPTS = 5
PATIENCE = 300  # seconds to wait for a quiet machine


class Busy(Exception):
    """The machine does not become quiet, so nothing can be measured."""


class Disturbed(Exception):
    """Other processes ran during each attempt at a case."""


@dataclass(frozen=True)
class Reading:
    """The seconds of CPU that others have used until the time `at`, by process."""

    at: float
    used: Mapping[str, float]

    def cores(self, before: Reading) -> float:
        """Return the share of a core that others have used since an earlier reading."""
        # When a process ends, its CPU moves to its parent. If that parent is not counted, the result can be negative.
        return (sum(self.used.values()) - sum(before.used.values())) / (self.at - before.at)

    def disturbance(self, before: Reading, steal: float = 0.0) -> str:
        """Describe what others did since an earlier reading. It is empty if that was little enough."""
        cores = self.cores(before)
        stolen = (self.used[HYPERVISOR] - before.used[HYPERVISOR]) / (self.at - before.at)
        allowed = ALLOWED + min(steal, stolen)
        if cores <= allowed:
            return ""
        most = max(self.used, key=lambda name: self.used[name] - before.used.get(name, 0.0))
        return f"other processes used {cores:.0%} of a core, and {allowed:.0%} is allowed; most of it: {most}"


def read() -> Reading:
    """Return what others have used until now."""
    processes = {int(name): one for name in os.listdir("/proc") if name.isdigit() and (one := stat(int(name)))}

    @functools.cache
    def is_ours(pid: int) -> bool:
        return pid in processes and (pid == os.getpid() or _works_for_us(pid) or is_ours(processes[pid].parent))

    used = {
        f"{one.name} (pid {pid})": one.own + (0 if pid == 1 else one.reaped)  # init reaps our detached servers
        for pid, one in processes.items()
        if not one.of_kernel and not is_ours(pid)
    }
    stolen = int(Path("/proc/stat").read_text().split()[8]) * TICK
    return Reading(time.monotonic(), used | {HYPERVISOR: stolen})


def _works_for_us(pid: int) -> bool:
    """Say whether its working directory is in a `run_directory` whose name ends with our pid."""
    try:
        directory = os.readlink(f"/proc/{pid}/cwd")
    except OSError:
        return False
    return "/streamfw-tests-" in directory and f"-{os.getpid()}/" in directory


def wait(report: Callable[[str], None], steal: float = 0.0) -> None:
    """Wait for a quiet second. Raises `Busy`."""
    for second in range(PATIENCE):
        before = read()
        time.sleep(1)
        if not (why := read().disturbance(before, steal)):
            return
        if not second:
            report(f"  waiting up to {PATIENCE} s for a quiet machine: {why}")
    raise Busy(f"the machine was not quiet within {PATIENCE} s: {why}. End the other work, and run this again")


def undisturbed(take: Callable[[], Sample], report: Callable[[str], None], steal: float = 0.0) -> Sample:
    """Take a sample, and repeat it if others ran meanwhile. Raises `Busy` and `Disturbed`."""
    for _ in range(ATTEMPTS):
        before = read()
        sample = take()
        after = read()
        if not (why := after.disturbance(before, steal)):
            sample.disturbed = round(after.cores(before), 3)
            return sample
        report(f"  repeating the case: {why}")
        wait(report, steal)
    raise Disturbed(f"in each of {ATTEMPTS} attempts, {why}")
