"""The transports that are measured, and the check of their ids."""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Literal

RATE = 100  # messages per second: the dearest transport then needs about one of two cores
WINDOW = 4  # seconds
SENDERS = 20
RECEIVERS, WORKERS = 4, 8  # processes, and the workers of each
CONTROL = "senders us"
CHANGE_RATE = 300  # rows per second, for the readers of the log
DECODING = "decoding us"

Source = Literal["memory", "sqlite", "table", "mysql", "kafka", "quorum", "redis", "nats", "reader", "log"]
Relay = Literal["capture", "debezium", "outbox"]


@dataclass(frozen=True)
class Transport:
    """A way from the endpoint to the receivers. They read `source`, which a `relay` may fill.

    `alone`: the endpoint publishes to the broker, and there is neither a table nor an inbox. `options` end its URL.
    """

    name: str
    source: Source
    relay: Relay | None = None
    alone: bool = False
    options: str = ""
    partitions: int = RECEIVERS

    @property
    def on_postgres(self) -> bool:
        """Whether the receivers read from Postgres."""
        return self.source in ("table", "reader", "log")

    @property
    def uses_postgres(self) -> bool:
        return self.on_postgres or not self.alone

    @property
    def from_wal(self) -> bool:
        """Whether the inserted row is the message, so that the endpoint publishes nothing."""
        return self.source == "reader" or self.relay in ("capture", "debezium")

    @property
    def processes(self) -> int:
        """The receiving processes. A source that only one process can read gets the workers of all."""
        return 1 if self.source in ("reader", "memory") else RECEIVERS


BROKERS = (
    Transport("memory", "memory", alone=True),
    Transport("SQLite", "sqlite", alone=True),
    Transport("Postgres", "table", alone=True),
    Transport("MySQL", "mysql", alone=True),
    Transport("Redis", "redis", alone=True),
    Transport("NATS", "nats", alone=True),
    Transport("RabbitMQ", "quorum", alone=True),
    Transport("Kafka", "kafka", alone=True),
    Transport("Kafka with zstd", "kafka", alone=True, options="?compression=zstd"),
)
FROM_A_TABLE = (
    Transport("outbox to Kafka", "kafka", "outbox"),
    Transport("capture to Kafka", "kafka", "capture"),
    Transport("outbox to RabbitMQ", "quorum", "outbox"),
    Transport("queue table", "table"),
    Transport("shared reader", "log"),
    Transport("write-ahead log", "reader"),
)


@dataclass(frozen=True)
class Readers:
    """The readers of a table's changes. Each group gets all of them: from the log, or `captured` into Redis."""

    groups: int = 1
    shards: int = 1
    captured: bool = False

    @property
    def name(self) -> str:
        """That of its case."""
        if self.shards > 1:
            return f"{self.shards} shards"
        groups = "1 group" if self.groups == 1 else f"{self.groups} groups"
        return f"{groups} through Redis" if self.captured else groups


GROUPS = (1, 2, 4, 8)
READERS = (
    *(Readers(groups) for groups in GROUPS),
    *(Readers(shards=shards) for shards in GROUPS[1:]),
    *(Readers(groups, captured=True) for groups in GROUPS),
)


class WrongIds(Exception):
    """Messages were lost, doubled or invented."""


def check_ids(sent: Collection[int], **seen: Iterable[int]) -> None:
    """Raise `WrongIds` unless each participant in `seen` has each id of `sent` once, and no other."""
    found, wanted = [], set(sent)
    for who, ids in seen.items():
        counts = Counter(ids)
        faults = {
            "missing": wanted - counts.keys(),
            "doubled": {one for one, times in counts.items() if times > 1},
            "never sent": counts.keys() - wanted,
        }
        found += [f"{who}: {len(some)} {fault}, such as {sorted(some)[:5]}" for fault, some in faults.items() if some]
    if found:
        raise WrongIds(f"of {len(wanted)} sent ids, {'; '.join(found)}")
