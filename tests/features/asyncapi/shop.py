"""Types and apps that use all that a document describes. Their brokers do not exist."""

import dataclasses
import datetime as dt
import enum
import uuid
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar

import msgspec
import pydantic

from streamfw import App, Batch, Drop, Header, Message, Publisher, every, subscriber
from streamfw.brokerkit.shared.options import Shared
from streamfw.change import Change
from streamfw.codec import MsgpackCodec
from streamfw.debezium import DebeziumEnvelope
from streamfw_kafka import Topic
from streamfw_postgres import PostgresOffsets, QueueTable, Wal
from streamfw_rabbit import Exchange, RabbitQueue, Stream
from streamfw_redis import Channel

T = TypeVar("T")
SECRET = "s3cr3t"
NOW = dt.datetime(2026, 1, 2, tzinfo=dt.UTC)


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


class Line(msgspec.Struct, rename="camel"):
    item_name: str
    count: Annotated[int, msgspec.Meta(gt=0)] = 1
    size: Size = Size.SMALL


class Order(msgspec.Struct):
    """An order of a customer."""

    id: int
    lines: list[Line] = []
    token: str = SECRET


class Paid(msgspec.Struct, tag=True):
    total: Decimal


class Refunded(msgspec.Struct, tag=True):
    reason: str | None


class Page(msgspec.Struct, Generic[T]):
    items: list[T]


class Point(msgspec.Struct, array_like=True):
    x: float
    y: float = 0


class Pair(NamedTuple):
    left: int
    right: str


class Keywords(TypedDict):
    default: int
    discriminator: Literal["1e3", "no", "0o17"]
    properties: dict[str, int]


@dataclasses.dataclass
class Tree:
    name: str
    children: list[Tree]


class Customer(pydantic.BaseModel):
    full_name: str = pydantic.Field(alias="fullName", min_length=1)
    friend: Customer | None = None
    size: Size = pydantic.Field(Size.SMALL, description="Of the shirt.")
    position: tuple[int, str] = (0, "")


class Invoice(pydantic.BaseModel):
    """It is read in another form than it is written."""

    net: int = pydantic.Field(validation_alias="amount")

    @pydantic.computed_field
    def gross(self) -> int:
        return self.net * 2


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"
    barks: bool


class Box(pydantic.BaseModel, Generic[T]):
    content: T


class Mixed(msgspec.Struct):
    customer: Customer
    id: uuid.UUID
    at: dt.datetime
    photo: bytes


OtherOrder = msgspec.defstruct("Order", [("number", str)])
ThirdOrder = pydantic.create_model("Order", paid=(bool, ...))
Pet = Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]
ADA = Customer(fullName="Ada", friend=Customer(fullName="Bo"))

# By name: an annotation, a value, and a body that does not fit.
BODIES = {
    "nested": (Order, Order(1, [Line("tea", 2)]), {"id": 1, "lines": [{"item_name": "tea"}]}),
    "limited": (Line, Line("tea"), {"itemName": "tea", "count": 0}),
    "same-name": (OtherOrder, OtherOrder("a"), {"id": 1}),
    "same-name-model": (ThirdOrder, ThirdOrder(paid=True), {"number": "a"}),
    "tagged": (Paid | Refunded, Paid(Decimal("1.50")), {"type": "Refunded", "total": "1"}),
    "generic": (Page[Order], Page([Order(1)]), {"items": [{"number": "a"}]}),
    "generic-of-same-name": (Page[OtherOrder], Page([OtherOrder("a")]), {"items": [{"id": 1}]}),
    "array": (Point, Point(1.5, 2), ["a"]),
    "tuples": (tuple[Pair, int], (Pair(1, "a"), 2), [[1, 2], 2]),
    "keywords": (Keywords, {"default": 1, "discriminator": "1e3", "properties": {}}, {"default": 1}),
    "recursive": (Tree, Tree("a", [Tree("b", [])]), {"name": "a", "children": [{"name": 1, "children": []}]}),
    "model": (Customer, ADA, {"fullName": "a", "friend": {"fullName": ""}}),
    "models": (list[Customer], [ADA], [{"fullName": "a", "position": ["a", 1]}]),
    "pets": (Pet, Dog(barks=True), {"kind": "dog"}),
    "generic-model": (Box[int], Box[int](content=1), {"content": "a"}),
    "mixed": (Mixed, Mixed(ADA, uuid.UUID(int=1), NOW, b"\xff"), {"customer": {}, "id": "", "at": "", "photo": ""}),
    "change": (Change[Order], Change(operation="insert", table="t", after=Order(1), committed_at=NOW), {"table": "t"}),
    "optional": (int | None, 3, "a"),
}


def taking(kind, source="orders", returns=None, **options):
    async def handle(body): ...

    handle.__annotations__ = {"body": kind, "return": returns}
    return subscriber(source, **options)(handle)


def bodies():
    return App(
        *(taking(kind, name) for name, (kind, *_) in BODIES.items()),
        taking(Invoice, "invoices"),
        publishers=[
            Publisher[Invoice]("invoices"),
            *(Publisher[kind](name) for name, (kind, *_) in BODIES.items()),
        ],
    )


@subscriber("orders", workers=4, ordered_by="key")
async def ship(
    order: Order,
    tenant: Annotated[str, Header("tenant")],
    events: Annotated[Publisher[Paid | Refunded], Publisher("payments", broker="events")],
    tries: Annotated[int, Header("x-tries")] | None = None,
) -> None:
    """Ship an order."""


@subscriber("orders", group="billing", publishes="invoices", replies_to=[])
async def bill(order: Order) -> Invoice | Drop | None: ...


@subscriber("prices", broker="jobs")
async def price(line: Line) -> Decimal: ...


@every(minutes=1)
async def report(pages: Annotated[Publisher[Page[Order]], "reports"]) -> None: ...


HANDLERS = [
    ship,
    bill,
    price,
    report,
    taking(Change[Order], Wal("shop.orders", operations=("insert",))),
    taking(Order, QueueTable("order_job", id="id"), codec=MsgpackCodec()),
    taking(list[Line], Topic("lines"), broker="events", batch=Batch(50), codec=MsgpackCodec()),
    taking(bytes | None, Topic("logs", pattern=r"logs\..*"), broker="events"),
    taking(Change[Order] | None, "cdc", broker="events", codec=DebeziumEnvelope()),
    taking(Order, Shared(Topic("work"), store="default"), broker="events"),
    taking(Message, RabbitQueue("mails", exchange=Exchange("mail"), bind=["mail.*", "post.#"]), broker="jobs"),
    taking(Any, Stream("audit", store=PostgresOffsets(f"postgres://u:{SECRET}@127.0.0.1:1/o")), broker="jobs"),
    taking(str, Channel("user/{id}?#ü"), broker="the cache"),
]


def brokers(handlers=HANDLERS):
    return App(
        *handlers,
        name="shop",
        outbox="default",
        brokers={
            "default": f"postgres://clerk:{SECRET}@127.0.0.1:1/shop",
            "events": f"kafka+tls://clerk:{SECRET}@127.0.0.1:1,127.0.0.1:2",
            "jobs": f"amqps://127.0.0.1:1/shop?username=clerk&password={SECRET}",
            "the cache": f"redis://clerk:{SECRET}@127.0.0.1:1/2",
            "mysql": f"mysql://clerk:{SECRET}@127.0.0.1:1/shop",
            "socket": "postgres:///shop?host=/nowhere&port=1",
            "file": "sqlite:///shop.db",
        },
        publishers=[Publisher[str]("mail", broker="jobs"), Publisher("stock", broker="jobs", requests=True)],
    )


empty = App()
