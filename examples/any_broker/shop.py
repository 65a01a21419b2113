"""A shop whose code names no broker. `streamfw.toml` does.

streamfw run shop:app
python customers.py 20
"""

import asyncio
from collections.abc import AsyncIterator
from datetime import datetime
from typing import Annotated

import msgspec
from sqlalchemy.ext.asyncio import AsyncSession
from tables import Step, create_tables, engine, new_session

from streamfw import App, Attempt, Backoff, Limit, Publisher, every, subscriber
from streamfw.inbox import Inbox
from streamfw.orm.sqlalchemy import Sessions
from streamfw.outbox import Outbox, Tracked

HOUR = 3600
tracked = Tracked(names=["newsletters"], again=60)


class Order(msgspec.Struct):
    id: int
    customer: str


@subscriber("orders", transactional=True, ordered_by="key", workers=3, attempts=10, backoff=Backoff(first=0.2, max=2))
async def sell(order: Order, session: AsyncSession, attempt: Annotated[int, Attempt]) -> None:
    """Sell each order once, and those of a customer in their order."""
    session.add(Step(what="sold", about=f"{order.customer} {order.id}"))
    await app.publish("parcels", order, delay=1)
    await app.publish("reminders", order, delay=HOUR, message_id=f"reminder-{order.id}")
    await app.publish_unique("invoices", order.customer, unique_key=order.customer, delay=HOUR)
    if order.id % 7 == 0 and attempt == 1:
        raise ConnectionError("the bank is unreachable")  # undoes all of the above


@subscriber("parcels", transactional=True, workers=3, limit=Limit(2))
async def ship(order: Order, session: AsyncSession) -> None:
    """The carrier takes two calls at a time, however many processes the shop has."""
    await asyncio.sleep(0.01)
    session.add(Step(what="shipped", about=str(order.id)))


@subscriber("payments")
async def pay(order: int) -> None:
    await app.cancel("reminders", message_id=f"reminder-{order}")


@subscriber("reminders", transactional=True)
async def remind(order: Order, session: AsyncSession) -> None:
    session.add(Step(what="reminded", about=str(order.id)))


@subscriber("invoices", transactional=True)
async def invoice(customer: str, session: AsyncSession) -> None:
    """All orders of an hour share one invoice."""
    session.add(Step(what="invoiced", about=customer))


@subscriber("newsletters", middleware=[tracked, Inbox()], limit=Limit(5, per=1))
async def greet(customer: str) -> None:
    print("a newsletter for", customer, flush=True)


@every(seconds=2)
async def close_the_books(at: datetime, reports: Annotated[Publisher[datetime], "reports"]) -> None:
    await reports.publish(at, message_id=f"report-{at.isoformat()}")


@subscriber("reports", transactional=True, middleware=[Inbox()])
async def report(at: datetime, session: AsyncSession) -> None:
    session.add(Step(what="reported", about=at.isoformat()))


async def lifespan() -> AsyncIterator[None]:
    await create_tables()
    yield
    await engine.dispose()


app = App(
    *(sell, ship, pay, remind, invoice, greet, close_the_books, report),
    name="shop",
    lifespan=lifespan,
    components=[Sessions(new_session)],
    outbox=Outbox(),
    publish_middleware=[tracked],
)
