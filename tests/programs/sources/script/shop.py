"""A whole service in one file, whose models cross into a child process and back."""

from decimal import Decimal
from uuid import UUID

from pydantic import BaseModel

from streamfw import App, subscriber


class Order(BaseModel):
    id: UUID
    total: Decimal


class Invoice(BaseModel):
    order: UUID
    tax: Decimal


@subscriber("orders", run_in="process", publishes="invoices")
def bill(order: Order) -> Invoice:
    return Invoice(order=order.id, tax=order.total / 5)


@subscriber("invoices")
async def send(invoice: Invoice) -> None:
    print(repr(invoice))


app = App(bill, send, name="shop")

if __name__ == "__main__":
    app.run()
