"""streamfw with a real handler that takes a Struct of msgspec instead of the pydantic model."""

from datetime import datetime

import msgspec

from . import ours
from .work import Work


class Line(msgspec.Struct):
    sku: str
    title: str
    quantity: int
    price: float


class StructOrder(msgspec.Struct):
    id: int
    customer: str
    placed: datetime
    lines: list[Line]


def consume(work: Work) -> None:
    work.handle.__annotations__["order"] = StructOrder
    ours.consume(work)
