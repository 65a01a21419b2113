"""Two services with a Postgres each and another broker between them. Tests kill both.

orders (Postgres) --> seller: a row in `sold`, and an event through the outbox --> events (Kafka or RabbitMQ)
                  --> shipper: a row in `shipped`, with the inbox
                      or, if it fails for good, a row in `refunded`, and a dead letter

A service writes on the transaction's connection, or in joined sessions that it opens and commits by itself.
"""

import asyncio
import sys
from typing import Any

import asyncpg
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from streamfw import App, DeadLetter, current_connection, subscriber
from streamfw.inbox import Inbox
from streamfw.orm.sqlalchemy import Sessions

OPTIONS = {
    "kafka": {"create_topics": True, "session_timeout": 3.0, "heartbeat": 0.2, "commit_every": 0.05},
    "amqp": {},
}


def is_undeliverable(number: int) -> bool:
    return number % 7 == 3


class OnTheConnection:
    components = ()

    async def insert(self, table: str, number: int) -> None:
        await current_connection().execute(f"insert into {table} values ($1)", number)


class InJoinedSessions:
    def __init__(self, database: str) -> None:
        engine = create_async_engine("postgresql+asyncpg://", async_creator=lambda: asyncpg.connect(database))
        self._new_session = async_sessionmaker(engine)
        self.components = [Sessions(self._new_session, join=True)]

    async def insert(self, table: str, number: int) -> None:
        async with self._new_session() as session:
            await session.execute(text(f"insert into {table} values (:number)"), {"number": number})
            await session.commit()


def seller(tables: OnTheConnection | InJoinedSessions, database: str, events: str, topic: str) -> App:
    """The service that sells."""

    @subscriber("orders", workers=4, transactional=True)
    async def sell(number: int) -> None:
        await tables.insert("sold", number)
        await app.publish(topic, number, key=str(number % 5), broker="events")

    brokers = _brokers(f"{database}&lease=1&poll=0.1", events)
    app = App(sell, name="seller", brokers=brokers, outbox="default", components=tables.components)
    return app


def shipper(tables: OnTheConnection | InJoinedSessions, database: str, events: str, topic: str) -> App:
    """The service that ships."""

    async def refund(number: int) -> None:
        await tables.insert("refunded", number)
        await asyncio.sleep(0.01)  # so that kills find it at work

    @subscriber(topic, broker="events", workers=4, transactional="default", on_dead_letter=refund)
    async def ship(number: int) -> None:
        await tables.insert("shipped", number)
        if is_undeliverable(number):
            raise DeadLetter("no such address")

    brokers = _brokers(database, events)
    return App(ship, name="shipper", brokers=brokers, middleware=[Inbox()], components=tables.components)


def _brokers(database: str, events: str) -> dict[str, Any]:
    kind = events.partition("://")[0]
    return {"default": database, "events": {"url": events, **OPTIONS[kind]}}


if __name__ == "__main__":
    role, writes, database, *arguments = sys.argv[1:]
    tables = InJoinedSessions(database) if writes == "joined" else OnTheConnection()
    {"seller": seller, "shipper": shipper}[role](tables, database, *arguments).run()
