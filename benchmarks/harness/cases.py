"""What a scenario is made of, and what measuring it gives.

A case opens a `Window` around what counts: from the start of the work to the last durable settlement. (To end it with
the last handler would flatter whoever settles late.)
"""

import gc
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field

import msgspec

from .proc import tree_cpu
from .stats import median

SECONDS = 2.0
"""The shortest measured time of a sample."""
ROUNDS = 3
"""The fewest rounds that are published."""


class Sample(msgspec.Struct):
    """One case in one round: `count` messages took `wall` seconds, and CPU seconds of our side and of the server.

    `disturbed` is the share of a core that others used meanwhile, including the hypervisor.
    """

    count: int
    wall: float
    client: float
    server: float = 0.0
    extra: dict[str, float] = {}
    disturbed: float = 0.0


class Window:
    """Measures between `__enter__` and `__exit__`. `server` and `clients` are pids of processes (with their
    descendants) whose CPU counts, beside this process unless it is only `watching`."""

    def __init__(self, server: int | None = None, clients: Sequence[int] = (), *, watching: bool = False) -> None:
        self._server, self._clients = server, clients
        self._watching = watching

    def __enter__(self) -> Window:
        if not self._watching:
            gc.collect()
        server = self._served()
        self._began = (*self._here(), server)
        return self

    def __exit__(self, *_: object) -> None:
        here = self._here()  # first: to read the server's takes milliseconds of ours
        self._ended = (*here, self._served())

    def _here(self) -> tuple[float, float]:
        own = 0.0 if self._watching else time.process_time()
        return time.perf_counter(), own + sum(map(tree_cpu, self._clients))

    def _served(self) -> float:
        return tree_cpu(self._server) if self._server else 0.0

    def sample(self, count: int, **extra: float) -> Sample:
        wall, client, server = (b - a for a, b in zip(self._began, self._ended, strict=True))
        return Sample(count, wall, client, server, extra)


@dataclass(frozen=True, kw_only=True)
class Goal:
    """A ratio to the case `reference`, which the terminal shows. `measure`: see `CaseResult.values`."""

    measure: str
    reference: str
    at_least: float | None = None
    at_most: float | None = None


@dataclass(frozen=True, kw_only=True)
class Case:
    """One way to do a work, named ``WORK: WHO``. `run` does it for as many messages as it is told.

    `count` is the first number to try, and is adapted until a window lasts `SECONDS`. With `passes`, the number stays,
    and `run` is repeated until its windows add up to that time. Drains need this, because a server's cost per message
    depends on the size of the backlog. A `fixed` case has its own pace, and runs once as it is. `quick` is the number
    for ``--quick``.
    """

    name: str
    run: Callable[[int], Sample]
    goals: Sequence[Goal] = ()
    count: int = 1000
    passes: bool = False
    fixed: bool = False
    quick: int | None = None


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """Cases that are measured together. `cases` is entered for the time of the run, and holds the servers.

    `minutes` is the expected length of `ROUNDS` rounds on two cores. `control` names a figure of `Sample.extra` for
    work that is the same in all cases. Cases are repeated until they agree in it.
    """

    name: str
    title: str
    about: str
    cases: Callable[[], AbstractContextManager[Sequence[Case]]]
    minutes: float = 1.0
    control: str | None = None
    facts: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Headline:
    """A row of the table of overheads: a label, and the names of up to three cases."""

    work: str
    ours: str
    by_hand: str = ""
    peer: str = ""


class CaseResult(msgspec.Struct, kw_only=True):
    """The samples of a case, one per round. Each figure is a list in the same order."""

    name: str
    samples: list[Sample] = []
    goals: list[Goal] = []
    fixed: bool = False

    @property
    def speeds(self) -> list[float]:
        """Messages per second."""
        return [sample.count / sample.wall for sample in self.samples]

    @property
    def client_us(self) -> list[float]:
        """CPU of our side per message."""
        return [sample.client / sample.count * 1e6 for sample in self.samples]

    @property
    def server_us(self) -> list[float]:
        """CPU of the server per message."""
        return [sample.server / sample.count * 1e6 for sample in self.samples]

    @property
    def cpu_us(self) -> list[float]:
        """CPU of both sides per message."""
        return [client + server for client, server in zip(self.client_us, self.server_us, strict=True)]

    @property
    def server_bound(self) -> bool:
        """Whether it has a server, and its client was idle for more than half of the time without meaning to."""
        if self.fixed or not any(sample.server for sample in self.samples):
            return False
        return median([sample.client / sample.wall for sample in self.samples]) < 0.5

    def extra(self, name: str) -> list[float]:
        """Return a figure of `Sample.extra`. It is empty if the case lacks it."""
        return [sample.extra[name] for sample in self.samples if name in sample.extra]

    def values(self, measure: str) -> list[float]:
        """Return ``speed``, ``cpu`` (both sides), ``client`` (our side's CPU), or a figure of `Sample.extra`."""
        return {"speed": self.speeds, "cpu": self.cpu_us, "client": self.client_us}.get(measure) or self.extra(measure)
