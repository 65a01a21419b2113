"""The log of a message that cannot be decoded has none of its values."""

import enum
import logging
from typing import Annotated, Literal

import msgspec
import pydantic
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic_core import PydanticCustomError

from streamfw import App, Batch, Drop, Header, Retry, subscriber
from streamfw.codec import JsonCodec
from streamfw.errors import DecodeError
from streamfw.observe.messages import error_of
from streamfw.observe.otel import OtelTracer
from tests.features.dashboard.kit import letters_of
from tests.helpers import eventually

SECRET = "hunter2"


class Colour(enum.Enum):
    RED = "red"


class Card(msgspec.Struct, forbid_unknown_fields=True, tag="card"):
    colour: Colour = Colour.RED
    number: str = ""
    limits: dict[str, int] = {}

    def __post_init__(self):
        if self.number:
            raise ValueError(f"Expected `card`, got {self.number}")


class Cat(pydantic.BaseModel):
    kind: Literal["cat"]


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]


class Model(pydantic.BaseModel, extra="forbid"):
    number: str = ""
    custom: str = ""
    limits: dict[str, int] = {}
    pet: Cat | Dog | None = pydantic.Field(None, discriminator="kind")

    @pydantic.field_validator("number")
    @classmethod
    def refuse(cls, value):
        raise ValueError(f"{value} is no card")

    @pydantic.field_validator("custom")
    @classmethod
    def refuse_in_own_words(cls, value):
        raise PydanticCustomError("no_card", f"{value} is no card")


class Limits(pydantic.RootModel[dict[str, int]]):
    pass


class TypedExtras(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, int]


@pydantic.dataclasses.dataclass(config=pydantic.ConfigDict(extra="forbid"))
class Closed:
    amount: int = 0


class QuotingCodec(JsonCodec):
    def decoder(self, hint):
        return lambda body: float(bytes(body))


def handler_of(hint):
    async def pay(card): ...

    pay.__annotations__ = {"card": hint, "return": None}
    return pay


def pay_in_a_thread(card: Card) -> None: ...


def pay_in_a_process(card: Card) -> None: ...


async def pay_all(cards: list[Card]) -> None: ...


async def log_of_failure(caplog, handler, body, headers=None, **options):
    """Return the log and the dead letters, after checking that neither the log nor the trace has the secret."""
    caplog.set_level(logging.DEBUG, "streamfw")
    spans, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(spans))
    app = App(subscriber("orders", **options)(handler), broker="memory://", tracer=OtelTracer(provider))
    async with app.running():
        await app.publish("orders", body, headers=headers)
        await eventually(lambda: "(attempt 1" in caplog.text)
        await app.pause(handler.__name__)
        letters = await letters_of(app)
    assert SECRET not in caplog.text + str([vars(record) for record in caplog.records])
    assert SECRET not in str([span.to_json() for span in spans.get_finished_spans()])
    return caplog.text, letters


@pytest.mark.parametrize(
    ("hint", "body", "logged"),
    [
        (Card, {"colour": SECRET}, "Invalid enum value - at `$.colour`"),
        (Card, {"type": SECRET}, "Invalid value - at `$.type`"),
        (Card, {SECRET: 1}, "unknown field"),
        (Card, {"number": SECRET}, "a validator has raised ValueError"),
        (Card, {"limits": {SECRET: SECRET}}, "Expected `int`, got `str` - at `$.limits[...]`"),
        (Card, SECRET.encode(), "JSON is malformed"),
        (Model, {"number": SECRET}, "value_error - at `$.number`"),
        (Model, {"custom": SECRET}, "no_card - at `$.custom`"),
        (Model, {SECRET: 1}, "Extra inputs are not permitted"),
        (Model, {"limits": {SECRET: SECRET}}, "valid integer"),
        (Model, {"pet": {"kind": SECRET}}, "union_tag_invalid - at `$.pet`"),
        (Limits, {SECRET: "x"}, "at `$.*`"),
        (TypedExtras, {SECRET: "x"}, "at `$.*`"),
        (Closed, {SECRET: 1}, "at `$.*`"),
        (Closed, {"amount": SECRET}, "at `$.amount`"),
        (dict[str, Cat], {SECRET: {}}, "Field required - at `$.*.kind`"),
    ],
)
async def test_each_kind_of_error(hint, body, logged, caplog):
    text, _ = await log_of_failure(caplog, handler_of(hint), body)
    assert logged in text


@pytest.mark.parametrize(
    ("handler", "options"),
    [
        (handler_of(Card), {}),
        (handler_of(Card), {"codec": QuotingCodec()}),
        (pay_in_a_thread, {}),
        pytest.param(pay_in_a_process, {"run_in": "process"}, marks=pytest.mark.slow),
        (pay_all, {"batch": Batch(2, wait=0)}),
    ],
)
async def test_only_the_dead_letter_has_the_value(handler, options, caplog):
    text, (letter,) = await log_of_failure(caplog, handler, {"colour": SECRET}, **options)
    assert "DecodeError: the body cannot be decoded" in text
    assert SECRET in error_of(letter)


@pytest.mark.parametrize(
    "options", [{"dead_letter": None}, {"on_error": {DecodeError: Retry(60)}}, {"on_error": {DecodeError: Drop}}]
)
async def test_other_outcomes(options, caplog):
    text, _ = await log_of_failure(caplog, handler_of(Card), {"colour": SECRET}, **options)
    assert "$.colour" in text


@pytest.mark.parametrize("value", [SECRET, SECRET.encode() + b"\xff"])
async def test_a_header(value, caplog):
    async def paint(body: int, colour: Annotated[Colour, Header("colour")]) -> None: ...

    text, (letter,) = await log_of_failure(caplog, paint, 1, {"colour": value})
    assert "header 'colour'" in text and SECRET in error_of(letter)
