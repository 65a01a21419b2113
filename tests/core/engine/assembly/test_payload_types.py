"""The build refuses a publisher whose type a handler of the app can never decode, and no other."""

import dataclasses
from collections.abc import Sequence
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from itertools import product
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pydantic
import pytest

from streamfw import App, Batch, Drop, Header, Message, Publisher, Switch, SyncPublisher, subscriber
from streamfw.codec import JsonCodec, MsgpackCodec
from streamfw.codec.type_fit import describe_misfit
from streamfw.errors import DecodeError

T = TypeVar("T")


class Order(msgspec.Struct):
    id: int
    item: str = ""


class Receipt(msgspec.Struct):
    order: int


class TextId(msgspec.Struct):
    id: str


class Omitting(msgspec.Struct, omit_defaults=True):
    id: int
    item: int = 0


class Renamed(msgspec.Struct, rename={"number": "id"}):
    number: int


class Paid(msgspec.Struct, tag=True):
    id: int


class Sent(msgspec.Struct, tag=True):
    id: int


class Typed(msgspec.Struct):
    type: str


class Compact(msgspec.Struct, array_like=True):
    id: int


class Base(msgspec.Struct): ...


class Derived(Base):
    id: int


class Box(msgspec.Struct, Generic[T]):
    id: T


class Tree(msgspec.Struct):
    id: Tree | None


@dataclasses.dataclass
class Plain:
    id: int


class Keys(TypedDict):
    item: str


class Pair(NamedTuple):
    id: int


class Corner(Enum):
    ORIGIN = 0


class Model(pydantic.BaseModel):
    id: int


class OtherModel(pydantic.BaseModel):
    order: int


class Aliased(pydantic.BaseModel):
    number: int = pydantic.Field(alias="id")


class Computed(pydantic.BaseModel):
    @pydantic.computed_field
    def id(self) -> int:
        return 1


class Open(pydantic.BaseModel, extra="allow"): ...


class Serialized(pydantic.BaseModel):
    @pydantic.model_serializer
    def as_number(self) -> int:
        return 1


class Converting(pydantic.BaseModel):
    total: int

    @pydantic.model_validator(mode="before")
    @classmethod
    def from_anything(cls, value):
        return {"total": 1}


class OwnInit(pydantic.BaseModel):
    total: int

    def __init__(self, **values):
        super().__init__(total=1)


@dataclasses.dataclass
class Mixed:
    id: int
    model: Model | None = None


# Each type with some of its values.
VALUES = {
    int: [1, True],
    bool: [True],
    float: [1.5, 1],
    str: ["tea", "1", "2027-01-01T00:00:00Z", str(UUID(int=1))],
    bytes: [b'{"id": 1}', b"1"],
    type(None): [None],
    Any: [1, {"id": 1}],
    datetime: [datetime(2027, 1, 1, tzinfo=UTC)],
    Decimal: [Decimal(1)],
    UUID: [UUID(int=1)],
    Corner: [Corner.ORIGIN],
    Literal["tea"]: ["tea"],
    list[int]: [[], [1]],
    list[Model]: [[], [Model(id=1)]],
    Sequence[str]: ["tea", ["tea"]],
    dict[str, int]: [{}, {"id": 1, "order": 1}],
    Order | None: [None, Order(1)],
    Order | int: [1, Order(1)],
    Model | OtherModel: [Model(id=1), OtherModel(order=1)],
    Annotated[int, pydantic.BeforeValidator(lambda value: 1)]: [1],
    Order: [Order(1)],
    Receipt: [Receipt(1)],
    TextId: [TextId("1")],
    Omitting: [Omitting(1)],
    Renamed: [Renamed(1)],
    Paid: [Paid(1)],
    Sent: [Sent(1)],
    Typed: [Typed("Paid")],
    Compact: [Compact(1)],
    Base: [Derived(1)],
    Box[int]: [Box(1)],
    Box: [Box(1), Box("1")],
    Tree: [Tree(None)],
    Plain: [Plain(1)],
    Keys: [{"item": "tea", "id": 1}],
    Pair: [Pair(1)],
    Model: [Model(id=1)],
    OtherModel: [OtherModel(order=1)],
    Aliased: [Aliased(id=1)],
    Computed: [Computed()],
    Open: [Open(id=1)],
    Serialized: [Serialized()],
    Converting: [Converting()],
    OwnInit: [OwnInit()],
    Mixed: [Mixed(1)],
    pydantic.RootModel[int]: [pydantic.RootModel[int](1)],
}


@pytest.mark.slow
@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
def test_the_codec_decodes_no_value_of_a_misfit(codec):
    decoders = {taken: codec.decoder(taken) for taken in VALUES}
    misfits = [(sent, taken) for sent, taken in product(VALUES, VALUES) if describe_misfit(sent, taken)]
    false_alarms = []
    for sent, taken in misfits:
        for value in VALUES[sent]:
            body = codec.encode(value)
            try:
                decoders[taken](body)
            except msgspec.DecodeError, ValueError:
                continue
            false_alarms.append((value, taken))
    assert false_alarms == []
    assert len(misfits) > 500


@pytest.mark.parametrize(
    ("sent", "taken", "reason"),
    [
        (int, Order, "it is a number, and an object is needed"),
        (Order, list[Order], "it is an object, and a list is needed"),
        (list[Order], Order, "it is a list, and an object is needed"),
        (Receipt, Order | None, "it lacks the field 'id'"),
        (Plain, Receipt, "it lacks the field 'order'"),
        (TextId, Order, "in its field 'id', it is text, and a number is needed"),
        (Box[str], Box[int], "in its field 'id', it is text, and a number is needed"),
        (Paid, Sent, "its 'type' is 'Paid', and 'Sent' is needed"),
        (OtherModel, Model, "it lacks the field 'id'"),
        (Receipt, Model, "it lacks the field 'id'"),
        (Model, Receipt, "it lacks the field 'order'"),
    ],
)
def test_the_reason_of_a_misfit(sent, taken, reason):
    assert describe_misfit(sent, taken) == reason


def billing(**options):
    @subscriber("orders", **options)
    async def bill(order: Order) -> None: ...

    return bill


def refusals_of(app):
    try:
        app.build()
    except ExceptionGroup as group:
        return [str(error) for error in group.exceptions]
    return []


def test_each_kind_of_sender_is_refused_with_the_remedy():
    @subscriber("orders", group="archive", batch=Batch(10))
    async def archive(orders: list[Order]) -> None: ...

    @subscriber("a", publishes="orders")
    async def returns(number: int) -> Receipt | Drop | None: ...

    @subscriber("b", publishes=archive)
    def blocks(number: int, out: Annotated[SyncPublisher[Receipt], "orders"]) -> Order: ...

    app = App(archive, returns, blocks, publishers=[Publisher[Receipt]("orders"), Publisher("orders")])
    refusals = refusals_of(app)
    for refusal, sender in zip(refusals, ("Publisher('orders'", "publishes=", "parameter 'out'"), strict=True):
        assert sender in refusal
        assert "it publishes Receipt, which" in refusal
        assert "archive('orders') can never decode as Order: it lacks the field 'id'. Correct one of" in refusal


async def rewrite(message, call_next):
    return await call_next(message)


class Lenient(JsonCodec): ...


def in_switch():
    switch = Switch("orders", by=Header("type"), otherwise=Drop())

    @switch.case("paid")
    async def bill(order: Order) -> None: ...

    return switch


@subscriber("orders")
async def raw(message: Message) -> None: ...


@pytest.mark.parametrize(
    ("make_handler", "options"),
    [
        (billing, {"middleware": [rewrite]}),
        (billing, {"publish_middleware": [rewrite]}),
        (billing, {"codec": Lenient()}),
        (lambda: billing(middleware=[rewrite]), {}),
        (lambda: billing(codec=Lenient()), {}),
        (lambda: billing(on_error={DecodeError: Drop()}), {}),
        (lambda: billing(broker="mq"), {"brokers": {"default": "memory://", "mq": "memory://"}}),
        (in_switch, {}),
        (lambda: raw, {}),
    ],
)
def test_nothing_is_refused_if_the_handler_need_not_decode_the_body_as_it_was_sent(make_handler, options):
    assert refusals_of(App(billing(), publishers=[Publisher[Receipt]("orders")]))
    assert refusals_of(App(make_handler(), publishers=[Publisher[Receipt]("orders")], **options)) == []


def test_a_result_fits_if_one_of_its_types_does():
    @subscriber("a", publishes="orders")
    async def either(number: int) -> Receipt | Plain: ...

    @subscriber("b", publishes="orders")
    async def untyped(number: int): ...

    assert refusals_of(App(billing(), either, untyped)) == []
