"""JSON in a column that Python cannot hold, and rarer annotations of a row's fields."""

from typing import Annotated

import pydantic
import pytest

from streamfw.codec.row_types import RowType, json_value, number_value

DEEP = "[" * 200_000 + "]" * 200_000


def test_json_that_python_cannot_hold_is_an_error_except_as_text():
    with pytest.raises(ValueError, match="nested too deeply"):
        json_value(DEEP)
    assert json_value(DEEP, frozenset({str})) == DEEP
    with pytest.raises(ValueError, match="an exponent of more than 18 digits"):
        json_value("1e" + "9" * 30)


def test_a_fraction_needs_a_field_that_is_not_only_an_integer():
    assert number_value("1.5", frozenset({int, float})) == "1.5"
    with pytest.raises(ValueError, match="make the field a Decimal"):
        number_value("1.5", frozenset({int}))


def test_a_path_into_a_column_reads_that_column_as_json():
    class Order(pydantic.BaseModel):
        city: str = pydantic.Field(validation_alias=pydantic.AliasPath("address", "city"))

    row = RowType(Annotated[Order, "a note"])
    assert (row.accepted_types("address"), row.accepted_types("city")) == ({dict}, None)
    assert row.build({"address": {"city": "Rome"}}).city == "Rome"
