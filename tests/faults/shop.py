"""Two services with a Postgres each and another broker between them. Tests kill both.

orders (Postgres) --> seller: a row in `sold`, and an event through the outbox --> events (Kafka or RabbitMQ)
                  --> shipper: a row in `shipped`, with the inbox
"""

from __future__ import annotations

import sys
from typing import Annotated, Any

from streamfw import App, UnitConnection, subscriber
from streamfw.inbox import Inbox

OPTIONS = {
    "kafka": {"create_topics": True, "session_timeout": 3.0, "heartbeat": 0.2, "commit_every": 0.05},
    "amqp": {},
}


def seller(database: str, events: str, topic: str) -> App:
    """The service that sells."""

    @subscriber("orders", workers=4, transactional=True)
    async def sell(number: int, sql: Annotated[Any, UnitConnection]) -> None:
        await sql.execute("insert into sold values ($1)", number)
        await app.publish(topic, number, key=str(number % 5), broker="events")

    app = App(sell, name="seller", brokers=_brokers(f"{database}&lease=1&poll=0.1", events), outbox="default")
    return app


def shipper(database: str, events: str, topic: str) -> App:
    """The service that ships."""

    @subscriber(topic, broker="events", workers=4, transactional="default")
    async def ship(number: int, sql: Annotated[Any, UnitConnection]) -> None:
        await sql.execute("insert into shipped values ($1)", number)

    return App(ship, name="shipper", brokers=_brokers(database, events), middleware=[Inbox()])


def _brokers(database: str, events: str) -> dict[str, Any]:
    kind = events.partition("://")[0]
    return {"default": database, "events": {"url": events, **OPTIONS[kind]}}


if __name__ == "__main__":
    role, *arguments = sys.argv[1:]
    {"seller": seller, "shipper": shipper}[role](*arguments).run()
