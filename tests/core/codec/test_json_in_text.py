"""Each source of rows reads JSON in a text column alike: as a list or an object, unless the field takes a text."""

from typing import Annotated

import msgspec
import pydantic
import pytest

from streamfw.brokerkit.sql.own_columns import query_value_to_json
from streamfw.codec.row_types import RowType
from streamfw_postgres.wal.values import TEXT
from tests.features.debezium.test_codec import read as from_debezium


def from_the_log(text, hint):
    return TEXT.converter(RowType(dict[str, hint]).accepted_types("v"))(text.encode())


def from_an_own_table(text, hint):
    value = query_value_to_json(text, RowType(dict[str, hint]).accepted_types("v"))
    return msgspec.json.decode(msgspec.json.encode(value))


@pytest.mark.parametrize("read", [from_debezium, from_the_log, from_an_own_table])
@pytest.mark.parametrize(
    ("text", "hint", "expected"),
    [
        ("[1]", list[int], [1]),
        ('["a"]', list[str], ["a"]),
        ('["a", null]', list[str | None] | None, ["a", None]),
        ('{"a": "b"}', dict[str, str], {"a": "b"}),
        ("[1]", str, "[1]"),
        ("[1]", str | list[str] | None, "[1]"),
        ("{}", str | dict, "{}"),
    ],
)
def test_the_field_decides(read, text, hint, expected):
    assert read(text, hint) == expected


class Tagged(pydantic.BaseModel):
    as_json: pydantic.Json[list[str]]
    by_metadata: Annotated[list[str], pydantic.BeforeValidator(str.split)] | None
    by_method: list[str]
    plain: Annotated[list[str], pydantic.AfterValidator(sorted)]

    @pydantic.field_validator("by_method", mode="before")
    @classmethod
    def split(cls, text):
        return text.split(",")


def test_a_model_that_parses_a_text_itself_gets_the_text():
    row_type = RowType(Tagged)
    texts = {"as_json": b'["a"]', "by_metadata": b"1", "by_method": b"a,b", "plain": b'["b", "a"]'}
    row = row_type.build({name: TEXT.converter(row_type.accepted_types(name))(text) for name, text in texts.items()})
    assert dict(row) == {"as_json": ["a"], "by_metadata": ["1"], "by_method": ["a", "b"], "plain": ["a", "b"]}
