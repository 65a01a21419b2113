"""The works, and the sides that do each."""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks.common.drains import OURS

EMPTY = "empty"
REAL = "real"
HANDLERS = (EMPTY, REAL)
IDLE = "idle"
IDLE_CPU = "CPU ms per second"


@dataclass(frozen=True)
class Side:
    """A library at one work.

    `module` and `filler` are modules of `benchmarks.sides`. `empty` and `real` are the backlogs of the two handlers.
    On Postgres, `unsettled` is a FROM clause for the messages without a stored outcome, and `written` is one that must
    have a row per message in the end. With the real handler, the side should need at least `goal` times our CPU.
    """

    name: str
    module: str
    empty: int
    real: int
    filler: str = "ours"
    unsettled: str = "streamfw.message"
    written: str = ""
    goal: float | None = None

    @property
    def is_framework(self) -> bool:
        return not self.name.endswith(" loop")


@dataclass(frozen=True)
class Comparison:
    """The sides of one work."""

    work: str
    server: str
    ours: Side
    peers: tuple[Side, ...]

    @property
    def sides(self) -> tuple[Side, ...]:
        return self.ours, *self.peers

    def case(self, handler: str, side: Side) -> str:
        """Return the name of a case."""
        return f"{self.work}, {handler}: {side.name}"


_OUR_RECORDS = "streamfw.job where state = 'done'"
_PGQUEUER_RECORDS = "pgqueuer_log where status = 'successful'"

QUIX = Side("Quix Streams", "with_quix", 150_000, 20_000, goal=1.25)
KAFKA = Comparison(
    "Kafka",
    "Kafka",
    Side(OURS, "ours", 600_000, 20_000),
    (
        Side("confluent-kafka loop", "with_confluent", 600_000, 20_000, goal=0.7),
        QUIX,
        Side("FastStream batches", "with_faststream_kafka", 600_000, 20_000),
    ),
)
POSTGRES = Comparison(
    "Postgres",
    "Postgres",
    Side(OURS, "ours", 100_000, 15_000),
    (Side("pgmq loop", "with_pgmq", 50_000, 15_000, "with_pgmq", "pgmq.q_orders", goal=2.0),),
)
JOBS = Comparison(
    "Postgres, job records",
    "Postgres",
    Side(OURS, "ours_jobs", 20_000, 10_000, "ours_jobs", written=_OUR_RECORDS),
    (Side("pgqueuer", "with_pgqueuer", 20_000, 10_000, "with_pgqueuer", "pgqueuer", _PGQUEUER_RECORDS, goal=1.5),),
)
ONCE = Comparison(
    "Postgres, exactly once",
    "Postgres",
    Side(OURS, "ours_once", 1500, 1000, written="sale"),
    (
        Side("pgmq loop", "with_pgmq_once", 1500, 1000, "with_pgmq", "pgmq.q_orders", "sale"),
        Side("DBOS", "with_dbos", 200, 200, "with_dbos", "dbos.workflow_status where status <> 'SUCCESS'", "sale"),
    ),
)
RABBIT = Comparison(
    "RabbitMQ",
    "RabbitMQ",
    Side(OURS, "ours", 60_000, 20_000),
    (Side("pika loop", "with_pika", 60_000, 20_000), Side("aiormq loop", "with_aiormq", 30_000, 10_000)),
)
REDIS = Comparison(
    "Redis",
    "Redis",
    Side(OURS, "ours", 150_000, 15_000),
    (
        Side("redis-py loop", "with_redis", 150_000, 15_000),
        Side("FastStream batches", "with_faststream_redis", 60_000, 10_000, "with_faststream_redis"),
        Side("taskiq", "with_taskiq", 4000, 4000, "with_taskiq"),
        Side("streaq", "with_streaq", 1500, 1500, "with_streaq"),
    ),
)
COMPARISONS = (KAFKA, POSTGRES, JOBS, ONCE, RABBIT, REDIS)
