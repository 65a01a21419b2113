"""streamfw beside the fastest libraries for each work, with an empty handler and a real one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial

from benchmarks.harness import Case, Goal, Sample, Scenario
from benchmarks.sides.work import Plan

from .grid import COMPARISONS, EMPTY, HANDLERS, IDLE, IDLE_CPU, KAFKA, QUIX, REAL, Comparison, Side
from .measuring import drain, idle
from .page import ABOUT, readme, section
from .processes import install
from .servers import SERVERS, Server

__all__ = ["readme", "scenario", "section"]

PACKAGES = (
    "aiormq",
    "confluent-kafka",
    "dbos",
    "faststream",
    "pgmq",
    "pgqueuer",
    "pika",
    "pydantic",
    "quixstreams",
    "streaq",
    "taskiq",
)


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop. A server starts when the first case needs it."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        @cache
        def started(name: str) -> Server:
            server = SERVERS[name](servers)
            facts[name] = server.version
            return server

        def measure(comparison: Comparison, handler: str, side: Side, count: int) -> Sample:
            take = idle if handler == IDLE else drain
            return take(started(comparison.server), side, Plan(count=count, is_real=handler == REAL, loop=loop))

        def case(comparison: Comparison, handler: str, side: Side) -> Case:
            return Case(
                name=comparison.case(handler, side),
                run=partial(measure, comparison, handler, side),
                count={EMPTY: side.empty, REAL: side.real, IDLE: 1}[handler],
                fixed=True,
                goals=_goals(comparison, handler, side),
            )

        versions = install()
        facts.update({name: versions[name] for name in PACKAGES})
        facts["redis-py"] = versions["redis"]
        found = [case(KAFKA, IDLE, side) for side in (KAFKA.ours, QUIX)]
        for comparison in COMPARISONS:
            found += [case(comparison, handler, side) for handler in HANDLERS for side in comparison.sides]
        with ExitStack() as servers:
            yield found

    return Scenario(name="fastest", title="The fastest peers", about=ABOUT, cases=cases, minutes=10, facts=facts)


def _goals(comparison: Comparison, handler: str, side: Side) -> list[Goal]:
    if side is comparison.ours:
        return []
    measure = IDLE_CPU if handler == IDLE else "cpu"
    at_least = side.goal if handler == REAL else None
    return [Goal(measure=measure, reference=comparison.case(handler, comparison.ours), at_least=at_least)]
