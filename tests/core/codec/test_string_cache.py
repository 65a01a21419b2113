"""The decoder of JSON keeps values out of pydantic's cache of strings, with the same results and errors."""

from datetime import datetime
from typing import Annotated, Generic, TypeVar

import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field, TypeAdapter, ValidationError, model_validator
from pydantic_core import core_schema

from streamfw.codec import JsonCodec

T = TypeVar("T")


class Plain(BaseModel):
    name: str


class Configured(BaseModel):
    model_config = ConfigDict(
        title="Other", strict=True, extra="forbid", str_to_upper=True, hide_input_in_errors=True, validate_by_name=True
    )
    name: str = Field(alias="Name")
    at: datetime | None = None


class Checked(BaseModel):
    """Shows how often each validator has run, and with which configuration."""

    model_config = ConfigDict(validation_error_cause=True)
    name: str
    steps: list[str] = []

    @model_validator(mode="after")
    def after(self, info):
        if self.name == "bad":
            raise ValueError("a bad name")
        self.steps.append(f"after {info.mode} {info.config.get('title')}")
        return self


class Wrapped(Plain):
    count: int = 0

    @model_validator(mode="wrap")
    @classmethod
    def around(cls, value, handler):
        model = handler(value)
        model.count += 1
        return model


class Recursive(Checked):
    children: list[Recursive] = []


class Initialized(Plain):
    count: int = 0

    def __init__(self, **fields):
        super().__init__(**fields)
        self.count += 1


class Box(BaseModel, Generic[T]):
    name: T


@pydantic.dataclasses.dataclass(config=ConfigDict(hide_input_in_errors=True))
class Data:
    name: str


class Deferred(Plain):
    model_config = ConfigDict(defer_build=True)


class OwnSchema(Plain):
    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        return core_schema.dict_schema()


class Before(Plain):
    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        return core_schema.no_info_before_validator_function(lambda value: {"name": repr(value)}, handler(source))


class Twice(Checked):
    """A model that occurs twice makes the schema begin with definitions."""

    first: Plain | None = None
    second: Plain | None = None


class Caching(Plain):
    model_config = ConfigDict(cache_strings="all")


class Rebuilt(BaseModel):
    name: str


class AroundRebuilt(Checked):
    """Its own validator keeps the inner model as it was before the rebuild."""

    children: list[Rebuilt] = []


Rebuilt.model_config["str_to_upper"] = True
Rebuilt.model_rebuild(force=True)

WITHOUT_CACHE = [Plain, Configured, Box[str], Data, Plain | None, Annotated[Plain, "note"]]
WITH_FUNCTIONS = [Checked, Wrapped, Recursive, Before, Twice, AroundRebuilt, list[Checked]]
OTHERS = [*WITH_FUNCTIONS, Initialized, Deferred, OwnSchema, Caching, pydantic.RootModel[dict]]
BODIES = [
    b'{"name":"tea"}',
    b'{"Name":"tea","at":"2026-01-01T00:00:00Z","children":[{"name":"cup"}]}',
    b'{"name":"tea","children":[{"name":"cup"}]}',
    b'[{"name":"tea"}]',
    b'{"name":"bad"}',
    b'{"name":1}',
    b'{"name":"\xff"}',
    b'{"name":',
    b"null",
    b"",
]


def outcome(decode, body):
    try:
        value = decode(body)
    except ValidationError as error:
        return str(error), error.json(include_input=False), repr(error.__cause__)
    return type(value), value, getattr(value, "model_fields_set", None)


@pytest.mark.parametrize("annotation", WITHOUT_CACHE + OTHERS, ids=str)
def test_results_and_errors_are_those_of_pydantic(annotation):
    ours = JsonCodec().decoder(annotation)
    theirs = TypeAdapter(annotation).validate_json
    assert [outcome(ours, body) for body in BODIES] == [outcome(theirs, body) for body in BODIES]


@pytest.mark.parametrize("annotation", WITHOUT_CACHE, ids=str)
def test_values_are_not_cached(annotation):
    decode = JsonCodec().decoder(annotation)
    assert decode(b'{"name":"tea"}').name is not decode(b'{"name":"tea"}').name


@pytest.mark.parametrize("annotation", [Caching, Caching | None], ids=str)
def test_a_model_may_choose_its_cache(annotation):
    decode = JsonCodec().decoder(annotation)
    assert decode(b'{"name":"tea"}').name is decode(b'{"name":"tea"}').name


def test_a_dataclass_may_have_a_field_named_model_config():
    @pydantic.dataclasses.dataclass(slots=True)
    class Training:
        model_config: str = "small"

    assert JsonCodec().decoder(Training)(b'{"model_config":"large"}') == Training("large")
