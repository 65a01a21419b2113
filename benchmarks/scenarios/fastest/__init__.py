"""streamfw beside the usual library, the fastest ones and a loop by hand, with a real handler and an empty one."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial

from benchmarks.harness import Case, Goal, Sample, Scenario
from benchmarks.sides.work import Plan

from .grid import COMPARISONS, HANDLERS, IDLE, KAFKA, QUIX, REAL, VARIANTS, Comparison, Side
from .measuring import drain, idle
from .page import ABOUT, pages, readme, section
from .processes import install
from .servers import SERVERS, Server

__all__ = ["pages", "readme", "scenario", "section"]

PACKAGES = (
    "aiormq",
    "asyncpg",
    "celery",
    "confluent-kafka",
    "dbos",
    "faststream",
    "pgmq",
    "pgqueuer",
    "pika",
    "procrastinate",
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
                count=1 if handler == IDLE else side.backlogs[handler],
                fixed=True,
                goals=_goals(comparison, handler, side),
            )

        versions = install()
        facts.update({name: versions[name] for name in PACKAGES})
        facts["redis-py"] = versions["redis"]
        found = [case(KAFKA, IDLE, side) for side in (KAFKA.ours, QUIX)]
        found += [case(KAFKA, REAL, side) for side in VARIANTS]
        for comparison in COMPARISONS:
            for handler in HANDLERS:
                found += [case(comparison, handler, side) for side in comparison.sides if handler in side.backlogs]
        with ExitStack() as servers:
            yield found

    return Scenario(name="fastest", title="The fastest peers", about=ABOUT, cases=cases, minutes=15, facts=facts)


def _goals(comparison: Comparison, handler: str, side: Side) -> list[Goal]:
    if side.goal is None or handler != REAL:
        return []
    return [Goal(measure="cpu", reference=comparison.case(REAL, comparison.ours), at_least=side.goal)]
