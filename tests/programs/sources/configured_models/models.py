"""Models whose configuration, validators or aliases decide what a body means."""

from decimal import Decimal
from enum import Enum
from typing import Self
from uuid import UUID

from pydantic import AliasPath, BaseModel, ConfigDict, Field, field_validator, model_validator
from pydantic.alias_generators import to_camel


class Size(Enum):
    SMALL = "s"


class Address(BaseModel):
    city: str


class Customer(BaseModel):
    model_config = ConfigDict(str_strip_whitespace=True, str_to_lower=True, use_enum_values=True, extra="allow")

    name: str
    size: Size
    address: Address


class Signature(BaseModel):
    model_config = ConfigDict(strict=True, val_json_bytes="base64")

    key: UUID
    digest: bytes


class Part(BaseModel):
    """Its validator would show if it ran twice."""

    price: Decimal
    parts: list[Self] = []

    @model_validator(mode="after")
    def add_packaging(self) -> Self:
        self.price += 1
        return self


class Parcel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, validate_default=True)

    tracking_id: UUID
    city: str = Field(validation_alias=AliasPath("route", 0))
    weight: Decimal = Field(serialization_alias="kg", default=1)

    @field_validator("weight")
    @classmethod
    def add_box(cls, weight: Decimal) -> Decimal:
        return weight + Decimal("0.2")


ID = "0195f3a2-7c1e-4b6d-9a58-2f1c0d3e4b5a"
MODELS_AND_BODIES = [
    (Customer, '{"name": " Ann ", "size": "s", "address": {"city": " Oslo "}, "title": " Dr "}'),
    (Signature, f'{{"key": "{ID}", "digest": "AP8="}}'),
    (Part, '{"price": "1.50", "parts": [{"price": "0.25"}]}'),
    (Parcel, f'{{"trackingId": "{ID}", "route": ["Oslo", "Bergen"]}}'),
]
