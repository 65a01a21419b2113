"""Measures how much CPU time this process would use if it got all that it asks for."""

import time

_SCHEDULER_STATISTICS = "/proc/thread-self/schedstat"


def demanded_cpu_seconds() -> float:
    """Return the CPU time of the process, plus the time for which the calling thread has waited for a core.

    Without that wait, a process that computes on a crowded machine would look as if it were mostly idle. Only Linux
    tells it, in nanoseconds, as the second field of ``schedstat``.
    """
    try:
        with open(_SCHEDULER_STATISTICS, "rb", buffering=0) as statistics:
            waited = int(statistics.read().split()[1]) / 1e9
    except OSError, IndexError, ValueError:
        waited = 0.0
    return time.process_time() + waited
