"""The order service leads each checkout. Its state is the order's row, which every step locks.

placed --> paid --> shipped
  |          '----> refunding --> refunded      the stock service has failed for good
  '--> timed out --> refunding --> refunded     the payment has come after the deadline

Each further payment for an order is refunded.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from common import Checkout, Database
from sqlalchemy import String
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    state: Mapped[str] = mapped_column(String(20), default="placed")
    reason: Mapped[str] = mapped_column(String(40), default="")


database = Database("orders", Base.metadata)
app = database.new_app()

# -- the repository


@asynccontextmanager
async def locked_order(number: int) -> AsyncIterator[tuple[Order, AsyncSession]]:
    async with database.sessions.begin() as session:
        order = await session.get(Order, number, with_for_update=True)
        if order is None:
            raise LookupError(f"there is no order {number}")
        yield order, session


# -- the service layer, which a web request can call too


async def place(checkout: Checkout) -> None:
    async with database.sessions.begin() as session:
        session.add(Order(id=checkout.order))
        await app.publish("deadlines", checkout, delay=checkout.pay_within, message_id=checkout.order, using=session)


async def accept_payment(checkout: Checkout) -> None:
    async with locked_order(checkout.order) as (order, session):
        if order.state == "placed":
            order.state = "paid"
            await app.cancel("deadlines", message_id=order.id, using=session)
            await app.publish("reservations", checkout, using=session)
        elif order.state == "timed out":
            order.state = "refunding"
            order.reason = "paid too late"
            await app.publish("refunds", checkout, using=session)
        else:  # The customer has paid again. The inbox has already skipped mere copies of the first payment.
            await app.publish("refunds", checkout, using=session)


async def call_off(checkout: Checkout) -> None:
    async with locked_order(checkout.order) as (order, session):
        if order.state == "paid":
            order.state = "refunding"
            order.reason = "not in stock"
            await app.publish("refunds", checkout, using=session)


async def advance(checkout: Checkout, before: str, after: str) -> None:
    async with locked_order(checkout.order) as (order, _):
        if order.state == before:
            order.state = after


# -- the handlers


@app.subscriber("checkouts", transactional=True)
async def on_checkout(checkout: Checkout) -> None:
    await place(checkout)


@app.subscriber("paid", transactional=True)
async def on_paid(checkout: Checkout) -> None:
    await accept_payment(checkout)


@app.subscriber("deadlines", transactional=True)
async def on_deadline(checkout: Checkout) -> None:
    await advance(checkout, "placed", "timed out")


@app.subscriber("reserved", transactional=True)
async def on_reserved(checkout: Checkout) -> None:
    await advance(checkout, "paid", "shipped")


@app.subscriber("not-reserved", transactional=True)
async def on_not_reserved(checkout: Checkout) -> None:
    await call_off(checkout)


@app.subscriber("refunded", transactional=True)
async def on_refunded(checkout: Checkout) -> None:
    await advance(checkout, "refunding", "refunded")
