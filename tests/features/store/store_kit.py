"""What the tests of apps with a store share."""

import sqlite3
from contextlib import closing

from streamfw import subscriber
from streamfw.broker import Capabilities
from streamfw.contracts.limits import RateStore
from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.contracts.unique import UniqueMessages
from streamfw.memory import MemoryBroker


class Bare(MemoryBroker):
    """Like Kafka, it has no delays, limits, schedules or unique messages."""

    capabilities = Capabilities(retry=True, release=True, dead_letter=True, replies=True, ordered_by=frozenset({"key"}))

    def offers(self, contract):
        return contract not in (UniqueMessages, RateStore, ScheduleStore) and super().offers(contract)


def collector(source, **options):
    """Return a subscriber of numbers, and the list of those that it has got."""
    got = []

    @subscriber(source, **options)
    async def collect(number: int) -> None:
        got.append(number)

    return collect, got


def sql(path, statement):
    """Run a statement in a SQLite file, and return its rows."""
    with closing(sqlite3.connect(path, timeout=30, isolation_level=None)) as connection:
        return connection.execute(statement).fetchall()
