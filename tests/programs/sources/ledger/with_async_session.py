"""A ledger on SQLAlchemy's async sessions. The handler writes and publishes before the step that may fail."""

from typing import Annotated

from payments import PAYMENTS, RECEIPTS, SHOP, Payment, charge
from sqlalchemy.ext.asyncio import AsyncSession
from tables import Entry

from streamfw import App, Attempt, Publisher, subscriber


async def give_up(payment: Payment, session: AsyncSession) -> None:
    session.add(Entry(step="declined", payment=payment.id, amount=payment.amount))


@subscriber(PAYMENTS, transactional=True, attempts=3, on_dead_letter=give_up)
async def book(
    payment: Payment,
    session: AsyncSession,
    receipts: Annotated[Publisher[Payment], RECEIPTS],
    attempt: Annotated[int, Attempt],
) -> None:
    session.add(Entry(step="booked", payment=payment.id, amount=payment.amount))
    await session.flush()
    await receipts.publish(payment)
    charge(payment, attempt)


@subscriber(RECEIPTS, transactional=True)
async def confirm(payment: Payment, session: AsyncSession) -> None:
    session.add(Entry(step="confirmed", payment=payment.id, amount=payment.amount))


app = App(book, confirm, name=SHOP)
