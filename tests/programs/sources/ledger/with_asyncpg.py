"""A ledger on asyncpg. The handler writes and publishes before the step that may fail."""

from typing import Annotated

from payments import PAYMENTS, RECEIPTS, SHOP, Payment, charge

from streamfw import App, Attempt, Publisher, subscriber
from streamfw_postgres import Transaction

INSERT = "insert into ledger (step, payment, amount) values ($1, $2, $3)"


async def give_up(payment: Payment, db: Transaction) -> None:
    await db.execute(INSERT, "declined", payment.id, payment.amount)


@subscriber(PAYMENTS, transactional=True, attempts=3, on_dead_letter=give_up)
async def book(
    payment: Payment,
    db: Transaction,
    receipts: Annotated[Publisher[Payment], RECEIPTS],
    attempt: Annotated[int, Attempt],
) -> None:
    await db.execute(INSERT, "booked", payment.id, payment.amount)
    await receipts.publish(payment)
    charge(payment, attempt)


@subscriber(RECEIPTS, transactional=True)
async def confirm(payment: Payment, db: Transaction) -> None:
    await db.execute(INSERT, "confirmed", payment.id, payment.amount)


app = App(book, confirm, name=SHOP)
