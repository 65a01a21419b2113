"""The server of the scenario, as one network reaches it."""

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial

from benchmarks.common.drains import drain
from benchmarks.harness import Case, Sample, Window

__all__ = ["Site"]


@dataclass(frozen=True)
class Site:
    """`dsn` is for the measured work, and adds `delay` seconds each way. `direct` is for preparing and checking."""

    dsn: str
    direct: str
    pid: int
    loop: str
    delay: float

    def window(self) -> Window:
        """Return a window that also measures the server's CPU."""
        return Window(self.pid)

    def case(self, name: str, job: Callable[[Site, int], Coroutine[None, None, Sample]], rows: int) -> Case:
        """Return a case whose name says its network."""
        return drain(self._named(name), partial(job, self), self.loop, rows)

    def _named(self, name: str) -> str:
        return name.replace(":", f", +{self.delay * 1000:g} ms:") if self.delay else name
