"""An everyday model, which the programs of a shop share."""

from datetime import datetime
from decimal import Decimal
from enum import Enum
from uuid import UUID

from pydantic import BaseModel


class Delivery(Enum):
    POST = "post"
    COURIER = "courier"


class Order(BaseModel):
    id: UUID
    total: Decimal
    placed_at: datetime
    delivery: Delivery
