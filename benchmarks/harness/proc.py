"""CPU time of processes, read from the kernel.

A process's CPU clock counts all its threads in nanoseconds. What it has reaped of its children is counted too, in clock
ticks, so a backend of Postgres that ends within a window stays in it.
"""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil  # type: ignore[import-untyped, unused-ignore]

__all__ = ["TICK", "Stat", "compilers_cpu", "compilers_cpu_since", "stat", "tree_cpu"]

TICK = 1.0 / os.sysconf("SC_CLK_TCK")
_KERNEL_THREAD = 0x00200000  # PF_KTHREAD


class Stat(NamedTuple):
    """A process. `own` and `reaped` are seconds of CPU."""

    name: str
    parent: int
    of_kernel: bool
    own: float
    reaped: float


def stat(pid: int) -> Stat | None:
    """Return a process, or None if it has ended. Its CPU is then a part of what its parent has reaped."""
    try:
        head, _, tail = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")
        own = time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) returns
    except OSError:
        return None
    fields = tail.split()  # from the third on: ppid is field 4, flags 9, cutime 16 and cstime 17 (proc(5))
    reaped = (int(fields[13]) + int(fields[14])) * TICK
    return Stat(head.partition("(")[2], int(fields[1]), bool(int(fields[6]) & _KERNEL_THREAD), own, reaped)


def tree_cpu(pid: int) -> float:
    """Seconds of CPU of a process, all its living descendants, and what they have reaped."""
    try:
        pids = [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]
    except psutil.NoSuchProcess:
        return 0.0
    return sum(one.own + one.reaped for one in map(stat, pids) if one)


def compilers_cpu(pid: int) -> dict[str, float]:
    """Seconds of CPU of each living thread in which Java compiles, by its id."""
    found = {}
    for task in Path(f"/proc/{pid}/task").glob("*"):  # none if the process has ended
        with suppress(FileNotFoundError, ProcessLookupError):
            if (task / "comm").read_text().startswith(("C1 Compiler", "C2 Compiler")):
                found[task.name] = int((task / "schedstat").read_text().split()[0]) / 1e9
    return found


def compilers_cpu_since(pid: int, before: dict[str, float]) -> float:
    """Seconds of CPU with which Java has compiled since `compilers_cpu` returned `before`."""
    return sum(cpu - before.get(thread, 0.0) for thread, cpu in compilers_cpu(pid).items())
