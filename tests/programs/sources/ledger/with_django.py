"""A ledger on Django's ORM. The handler writes and publishes before the step that may fail."""

from typing import Annotated

from books.models import Entry
from payments import PAYMENTS, RECEIPTS, SHOP, Payment, charge

from streamfw import App, Attempt, SyncPublisher, subscriber


def give_up(payment: Payment) -> None:
    Entry.objects.create(step="declined", payment=payment.id, amount=payment.amount)


@subscriber(PAYMENTS, transactional=True, attempts=3, on_dead_letter=give_up)
def book(
    payment: Payment,
    receipts: Annotated[SyncPublisher[Payment], RECEIPTS],
    attempt: Annotated[int, Attempt],
) -> None:
    Entry.objects.create(step="booked", payment=payment.id, amount=payment.amount)
    receipts.publish(payment)
    charge(payment, attempt)


@subscriber(RECEIPTS, transactional=True)
def confirm(payment: Payment) -> None:
    Entry.objects.create(step="confirmed", payment=payment.id, amount=payment.amount)


app = App(book, confirm, name=SHOP)
