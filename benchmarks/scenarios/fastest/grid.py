"""The works, and the sides that do each."""

from dataclasses import KW_ONLY, dataclass, replace

from benchmarks.common.drains import OURS

EMPTY = "empty"
REAL = "real"
HANDLERS = (REAL, EMPTY)
IDLE = "idle"
IDLE_CPU = "CPU ms per second"


@dataclass(frozen=True)
class Side:
    """A library at one work.

    `module` and `filler` are modules of `benchmarks.sides`. `empty` and `real` are the backlogs of the two handlers.
    Without `empty`, only the real one is measured. On Postgres, `unsettled` is a FROM clause for the messages without a
    stored outcome, and `written` is one that must have a row per message in the end. With the real handler, the side
    should need at least `goal` times our CPU.
    """

    name: str
    module: str
    _: KW_ONLY
    real: int
    empty: int | None = None
    filler: str = "ours"
    unsettled: str = "streamfw.message"
    written: str = ""
    goal: float | None = None

    @property
    def backlogs(self) -> dict[str, int]:
        """The number of messages for each handler that is measured."""
        if self.empty is None:
            return {REAL: self.real}
        return {EMPTY: self.empty, REAL: self.real}


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """The sides of one work: the library that most users would choose, faster ones, and loops on a bare driver."""

    work: str
    server: str
    ours: Side
    usual: Side
    libraries: tuple[Side, ...]
    loops: tuple[Side, ...]

    @property
    def peers(self) -> tuple[Side, ...]:
        return *self.loops, *self.libraries, self.usual

    @property
    def sides(self) -> tuple[Side, ...]:
        return self.ours, *self.peers

    def case(self, handler: str, side: Side) -> str:
        """Return the name of a case."""
        return f"{self.work}, {handler}: {side.name}"


_OUR_RECORDS = "streamfw.job where state = 'done'"
_CELERY = Side("Celery", "with_celery", real=5000, filler="with_celery")
_ASYNCPG = Side("asyncpg loop", "with_asyncpg", real=30_000, filler="with_asyncpg", unsettled="job")
_PGMQ = Side("pgmq", "with_pgmq", real=30_000, filler="with_pgmq", unsettled="pgmq.q_orders")
_PROCRASTINATE = Side(
    "procrastinate", "with_procrastinate", real=1500, filler="with_procrastinate", unsettled="procrastinate_jobs"
)

QUIX = Side("Quix Streams", "with_quix", real=40_000, empty=150_000)
KAFKA = Comparison(
    work="Kafka",
    server="Kafka",
    ours=Side(OURS, "ours", real=40_000, empty=600_000),
    usual=Side("FastStream", "with_faststream_kafka_single", real=20_000),
    libraries=(QUIX, Side("FastStream batches", "with_faststream_kafka", real=40_000, empty=600_000)),
    loops=(Side("confluent-kafka loop", "with_confluent", real=40_000, empty=600_000, goal=0.85),),
)
POSTGRES = Comparison(
    work="Postgres",
    server="Postgres",
    ours=Side(OURS, "ours", real=_ASYNCPG.real, empty=100_000),
    usual=_PROCRASTINATE,
    libraries=(replace(_PGMQ, empty=50_000, goal=2.0),),
    loops=(replace(_ASYNCPG, empty=100_000, goal=0.9),),
)
JOBS = Comparison(
    work="Postgres, job records",
    server="Postgres",
    ours=Side(OURS, "ours_jobs", real=20_000, empty=20_000, filler="ours_jobs", written=_OUR_RECORDS),
    usual=replace(
        _PROCRASTINATE,
        module="with_procrastinate_jobs",
        unsettled="procrastinate_jobs where status in ('todo', 'doing')",
        written="procrastinate_jobs where status = 'succeeded'",
    ),
    libraries=(
        Side(
            "pgqueuer",
            "with_pgqueuer",
            real=20_000,
            empty=20_000,
            filler="with_pgqueuer",
            unsettled="pgqueuer",
            written="pgqueuer_log where status = 'successful'",
            goal=1.5,
        ),
    ),
    loops=(
        replace(
            _ASYNCPG,
            module="with_asyncpg_jobs",
            real=20_000,
            unsettled="job where not is_done",
            written="job where is_done",
            goal=0.75,
        ),
    ),
)
ONCE = Comparison(
    work="Postgres, exactly once",
    server="Postgres",
    ours=Side(OURS, "ours_once", real=1500, empty=1500, written="sale"),
    usual=replace(_PROCRASTINATE, module="with_procrastinate_once", real=1000, written="sale"),
    libraries=(
        replace(_PGMQ, module="with_pgmq_once", real=1500, empty=1500, written="sale", goal=1.2),
        Side(
            "DBOS",
            "with_dbos",
            real=200,
            empty=200,
            filler="with_dbos",
            unsettled="dbos.workflow_status where status <> 'SUCCESS'",
            written="sale",
        ),
    ),
    loops=(replace(_ASYNCPG, module="with_asyncpg_once", real=1500, written="sale"),),
)
RABBIT = Comparison(
    work="RabbitMQ",
    server="RabbitMQ",
    ours=Side(OURS, "ours", real=30_000, empty=60_000),
    usual=_CELERY,
    libraries=(Side("FastStream", "with_faststream_rabbit", real=10_000),),
    loops=(
        Side("pika loop", "with_pika", real=30_000, empty=60_000, goal=1.3),
        Side("aiormq loop", "with_aiormq", real=10_000, empty=30_000),
    ),
)
REDIS = Comparison(
    work="Redis",
    server="Redis",
    ours=Side(OURS, "ours", real=30_000, empty=150_000),
    usual=_CELERY,
    libraries=(
        Side("FastStream batches", "with_faststream_redis", real=20_000, empty=60_000, filler="with_faststream_redis"),
        Side("taskiq", "with_taskiq", real=4000, empty=4000, filler="with_taskiq"),
        Side("streaq", "with_streaq", real=1500, empty=1500, filler="with_streaq"),
    ),
    loops=(Side("redis-py loop", "with_redis", real=30_000, empty=150_000),),
)
COMPARISONS = (KAFKA, POSTGRES, JOBS, ONCE, RABBIT, REDIS)

# Our side of `KAFKA` with one setting changed, for the page on sizing.
ONE_WORKER = Side(f"{OURS}, one worker", "ours_one_worker", real=400)
STRUCT = replace(KAFKA.ours, name=f"{OURS}, Struct", module="ours_struct", empty=None)
ASYNCIO = replace(KAFKA.ours, name=f"{OURS}, asyncio", module="ours_asyncio", empty=None)
VARIANTS = (ONE_WORKER, STRUCT, ASYNCIO)
