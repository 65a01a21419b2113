"""Helpers for tests of the Postgres broker: publishing, fetching, and reading the tables."""

from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, cast

import asyncpg

from streamfw.broker import Delivery, Settlement, Subscription
from streamfw.contracts.solo import Solo
from streamfw.contracts.subscription import NoPump
from streamfw.errors import PublishError, SettleError
from streamfw.message import NO_HEADERS, Headers, Outgoing, new_message_id
from streamfw.outcome import ACK, Outcome
from streamfw_postgres import PostgresBroker
from streamfw_postgres.connection import PostgresConnection
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.reader import QueueSource
from streamfw_postgres.rowlock.source import QueueRowLocks
from tests.services.postgres import Postgres

BIG = 64 * 1024 * 1024


class Kit:
    """One connection of a broker, and a plain one beside it to look at the tables."""

    def __init__(self, broker: PostgresBroker, connection: PostgresConnection, sql: asyncpg.Connection[Any]) -> None:
        self.broker = broker
        self.connection = connection
        self.sql = sql
        self.solo = Solo()

    async def publish(self, name: str, *bodies: bytes, **options: Any) -> Sequence[PublishError | None]:
        return await self.connection.publish([outgoing(name, body, **options) for body in bodies])

    async def open(self, name: str, group: str = "g", **options: Any) -> QueueSource:
        source = cast(QueueSource, await self.connection.open(Subscription(name, group, **options)))
        source.pump.solo = self.solo  # as in an app
        if isinstance(source.pump, RecordingPump):
            source.pump.source = source
            self.solo.join(source.pump)
        return source

    async def rows(self, columns: str = "*") -> list[asyncpg.Record]:
        return await self.sql.fetch(f"select {columns} from streamfw.message order by id")

    async def locked(self) -> list[bytes]:
        """The bodies of the rows that somebody's transaction holds."""
        rows = await self.sql.fetch(
            "select body from streamfw.message where id not in "
            "(select id from streamfw.message for update skip locked) order by id"
        )
        return [row[0] for row in rows]

    async def expire(self) -> None:
        """End every lease, as time would."""
        await self.sql.execute("update streamfw.message set lease_until = '-infinity' where token <> 0")

    async def flush_statistics(self):
        """A backend tells its numbers when it is idle, at most once a second."""
        await self.connection.publishing.fetch("select pg_stat_force_next_flush()")
        pool = self.connection.sessions
        for session in [await pool.acquire(60) for _ in list(pool.settings_by_session)[:3]]:
            await session.execute("select pg_stat_force_next_flush()")
            pool.release(session)

    async def count(self) -> int:
        return cast(int, await self.sql.fetchval("select count(*) from streamfw.message"))


@asynccontextmanager
async def kit(database: Postgres, **options: Any) -> AsyncIterator[Kit]:
    """A connected broker on a fresh schema."""
    broker = PostgresBroker(options.pop("url", None) or database.dsn, auto_migrate=True, **options)
    sql = await database.connect()
    try:
        async with broker.connect() as connection:
            yield Kit(broker, cast(PostgresConnection, connection), sql)
    finally:
        await sql.close()


def outgoing(
    name: str,
    body: bytes = b"x",
    *,
    key: str | None = None,
    headers: Headers = NO_HEADERS,
    delay: float = 0.0,
    priority: int = 0,
    message_id: str | None = None,
) -> Outgoing:
    return Outgoing(
        name=name,
        body=body,
        message_id=message_id or new_message_id(),
        key=key,
        headers=headers,
        delay=delay,
        priority=priority,
    )


async def fetch(source: QueueSource, limit: int = 100, max_bytes: int = BIG) -> list[PostgresDelivery]:
    return cast("list[PostgresDelivery]", list(await source.fetch(limit, max_bytes)))


async def settle(source: QueueSource, *pairs: tuple[Delivery, Outcome]) -> Sequence[SettleError]:
    return await source.settle([Settlement(delivery, outcome) for delivery, outcome in pairs])


async def ack(source: QueueSource, deliveries: Sequence[Delivery]) -> Sequence[SettleError]:
    return await settle(source, *[(delivery, ACK) for delivery in deliveries])


def bodies(deliveries: Sequence[Delivery]) -> list[bytes]:
    return [delivery.body for delivery in deliveries]


def _connections(source: QueueSource) -> list[Any]:
    reader = source.reader
    holders = reader.locks.open_claims.connections.all if isinstance(reader.locks, QueueRowLocks) else []
    return [reader.group.claim_connection, reader.group.settle_connection, *(holder.borrowed for holder in holders)]


def sent_by(source: QueueSource) -> int:
    """Return the number of statements sent on a source's connections, without handlers' transactions."""
    return sum(connection.statements for connection in _connections(source))


async def abandon(source: QueueSource) -> None:
    """End a source as a killed process does: nothing is given back, nothing is settled any more."""
    await source._renewer.close()
    if source.reader._shards is not None:
        await source.reader._shards._tasks.close()
    for role in _connections(source):
        await role.close()
    source.owner.forget_source(source)
    source.isolation.close()  # a new process knows nothing of the old one's suspects
    source.pump.solo.quit(source.pump)
    source.is_closed = True


class RecordingPump(NoPump):
    """A pump that says what was asked of it; `busy` makes it never quiet."""

    def __init__(self, busy: bool = False) -> None:
        super().__init__()
        self.calls: list[str] = []
        self.busy = busy
        self.counted: Counter[str] = Counter()
        self.aside = False

    def pause_for_solo(self) -> None:
        self.aside = True

    def freeze_retries(self) -> None: ...

    def resume_after_solo(self) -> None:
        self.aside = False

    async def commit_finished(self) -> None:
        await self.source.commit_finished()

    def hold(self) -> None:
        self.calls.append("hold")

    async def quiesce(self, seconds: float, finish: Callable[[Delivery], bool] | None = None) -> bool:
        return not self.busy

    def release(self, drop: Callable[[Delivery], bool] | None = None) -> Sequence[Delivery]:
        self.calls.append("release" if drop is None else "drop")
        return ()

    def ended(self, outcome: Outcome, count: int) -> None:
        self.counted[type(outcome).__name__] += count


class Handing(RecordingPump):
    """A pump whose handlers have not begun: it hands back what it is asked for."""

    def __init__(self) -> None:
        super().__init__()
        self.waiting: list[Delivery] = []

    def take_back(self, wanted: Callable[[Delivery], bool]) -> Sequence[Delivery]:
        taken = [delivery for delivery in self.waiting if wanted(delivery)]
        self.waiting = [delivery for delivery in self.waiting if not wanted(delivery)]
        return taken
