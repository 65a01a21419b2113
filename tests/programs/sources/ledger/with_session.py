"""A ledger on SQLAlchemy's blocking sessions. The handler writes and publishes before the step that may fail."""

from typing import Annotated

from payments import PAYMENTS, RECEIPTS, SHOP, Payment, charge
from sqlalchemy.orm import Session
from tables import Entry

from streamfw import App, Attempt, SyncPublisher, subscriber


def give_up(payment: Payment, session: Session) -> None:
    session.add(Entry(step="declined", payment=payment.id, amount=payment.amount))


@subscriber(PAYMENTS, transactional=True, attempts=3, on_dead_letter=give_up)
def book(
    payment: Payment,
    session: Session,
    receipts: Annotated[SyncPublisher[Payment], RECEIPTS],
    attempt: Annotated[int, Attempt],
) -> None:
    session.add(Entry(step="booked", payment=payment.id, amount=payment.amount))
    session.flush()
    receipts.publish(payment)
    charge(payment, attempt)


@subscriber(RECEIPTS, transactional=True)
def confirm(payment: Payment, session: Session) -> None:
    session.add(Entry(step="confirmed", payment=payment.id, amount=payment.amount))


app = App(book, confirm, name=SHOP)
