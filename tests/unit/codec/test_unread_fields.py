"""The build warns exactly if a pydantic model does not get back what it publishes."""

import dataclasses
from typing import Annotated

import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, ConfigDict, Field, computed_field, model_validator
from pydantic.alias_generators import to_camel
from pydantic.dataclasses import dataclass

from streamfw import App, Batch, subscriber
from streamfw.codec import JsonCodec
from streamfw.errors import DecodeError


def order_with(field, config):
    class Order(BaseModel):
        model_config = ConfigDict(**config)
        total_cents: int = field

    return Order


def warnings_for(body, **options):
    async def ship(order): ...

    ship.__annotations__["order"] = body
    warnings = App(subscriber("orders", **options)(ship), name="shop").build().warnings
    return [text for text in warnings if "does not read" in text]


@pytest.mark.parametrize("config", [{}, {"populate_by_name": True}, {"alias_generator": to_camel}])
@pytest.mark.parametrize("default", [{}, {"default": 0}], ids=["required", "default"])
@pytest.mark.parametrize(
    "aliases",
    [
        {},
        {"alias": "total"},
        {"serialization_alias": "total"},
        {"validation_alias": "total"},
        {"serialization_alias": "total", "validation_alias": "total"},
        {"serialization_alias": "total", "validation_alias": "sum"},
        {"serialization_alias": "total", "validation_alias": AliasChoices("sum", "total")},
        {"serialization_alias": "total", "validation_alias": AliasPath("total", 0)},
    ],
    ids=str,
)
def test_the_warning_agrees_with_a_round_trip(aliases, default, config):
    order = order_with(Field(**aliases, **default), config)
    codec = JsonCodec()
    try:
        arrived = codec.decoder(order)(codec.encode(order.model_construct(total_cents=500))).total_cents
    except (DecodeError, ValueError):
        arrived = None
    warnings = warnings_for(order)
    assert len(warnings) == (arrived != 500)
    for warning in warnings:
        assert "Order publishes its field 'total_cents'" in warning
        assert ("the default arrives" if arrived == 0 else "dead letter") in warning


@dataclass
class Line:
    cents: int = Field(default=0, serialization_alias="price")


class Cart(BaseModel):
    lines: list[Line]
    parent: "Cart | None" = None


@pytest.mark.parametrize(
    ("body", "options"), [(Line, {}), (Cart, {}), (Cart | None, {}), (list[Cart], {"batch": Batch(10)})]
)
def test_a_model_is_found_anywhere_in_the_body(body, options):
    (warning,) = warnings_for(body, **options)
    assert "Line publishes its field 'cents' as 'price'" in warning


@dataclasses.dataclass
class Standard:
    cents: Annotated[int, Field(serialization_alias="price")] = 0
    count: Annotated[int, Field(alias="n")] = 0


class Basket(BaseModel):
    line: Standard


@pytest.mark.parametrize("body", [Standard, Basket])
def test_a_standard_dataclass_is_inspected_too(body):
    (warning,) = warnings_for(body)
    assert "Standard publishes its field 'cents' as 'price'" in warning
    assert "the default arrives" in warning


@dataclasses.dataclass
class WithDefault:
    cents: int = Field(default=0, serialization_alias="price")


class Parcel(BaseModel):
    line: WithDefault


def test_a_field_as_the_default_of_a_standard_dataclass_is_inspected():
    (warning,) = warnings_for(Parcel)
    assert "WithDefault publishes its field 'cents' as 'price'" in warning
    assert warnings_for(WithDefault) == []  # Outside a model, msgspec writes the field's own name.


class Computed(BaseModel):
    cents: int
    note: str = Field(default="", exclude=True, serialization_alias="remark")

    @computed_field
    def euros(self) -> float:
        return self.cents / 100


class Renaming(BaseModel):
    cents: int = Field(default=0, serialization_alias="price")

    @model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"cents": data["price"]}


@pytest.mark.parametrize("body", [Computed, Renaming])
def test_computed_excluded_and_renamed_fields_are_fine(body):
    assert warnings_for(body) == []
