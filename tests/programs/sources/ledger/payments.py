"""The payments that each version of the ledger books, and a bank that declines some."""

import os
from decimal import Decimal
from uuid import UUID

from pydantic import BaseModel

SHOP = os.environ["SHOP"]
PAYMENTS = f"{SHOP}.payments"
RECEIPTS = f"{SHOP}.receipts"


class Payment(BaseModel):
    id: UUID
    amount: Decimal
    declines: int


def charge(payment: Payment, attempt: int) -> None:
    if attempt <= payment.declines:
        raise ConnectionError("the bank declines")
