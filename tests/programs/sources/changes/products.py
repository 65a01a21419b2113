"""The rows of the table `product`, as a Struct and as a model."""

from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec
from pydantic import BaseModel


class ProductStruct(msgspec.Struct):
    id: int
    code: UUID
    name: str
    price: Decimal
    discount: float | None = msgspec.field(name="% off")
    is_sold: bool
    added_at: datetime
    best_before: date | None
    lead_time: timedelta
    tags: list[str | None]
    details: dict[str, Any]
    photo: bytes | None


class ProductModel(BaseModel):
    id: int
    code: UUID
    name: str
    price: Decimal
    is_sold: bool
    added_at: datetime
    best_before: date | None
    lead_time: timedelta
    tags: list[str | None]
    details: dict[str, Any]
    photo: bytes | None
