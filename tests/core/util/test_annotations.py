"""Annotations with names that only a type checker imports.

Those need no future import, so each program runs with and without it.
"""

import sys
import types
from decimal import Decimal

import msgspec
import pytest

from streamfw.asyncapi import document_of
from streamfw.codec import JsonCodec, MsgpackCodec
from streamfw.testing import TestApp

FUTURE = "from __future__ import annotations\n"
IMPORTS = """
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from fastapi import Depends

from streamfw import App, Drop, Header, State, Switch, subscriber
from streamfw_redis import RedisBroker

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable
    from decimal import Decimal

    from streamfw import Message, Outcome, Outgoing

seen = []

@subscriber("orders")
async def ship(order: int) -> None:
    seen.append(order)
"""
RUNNING = {
    "lifespan": """
async def lifespan(app: App) -> AsyncIterator[None]:
    yield
app = App(ship, lifespan=lifespan)
""",
    "state": """
@asynccontextmanager
async def lifespan() -> AsyncIterator[list]:
    yield seen
@subscriber("orders")
async def note(order: int, notes: Annotated[list, State]) -> None:
    notes.append(order)
app = App(note, lifespan=lifespan)
""",
    "middleware": """
async def timed(message: Message, call_next: Callable[[Message], Awaitable[Outcome]]) -> Outcome:
    return await call_next(message)
async def stamped(message: Outgoing, call_next: Callable[[Outgoing], Awaitable[None]]) -> None:
    await call_next(message)
app = App(ship, middleware=[timed], publish_middleware=[stamped])
""",
    "provider": """
async def notes() -> AsyncIterator[list]:
    yield seen
@subscriber("orders")
async def note(order: int, notes: Annotated[list, Depends(notes)]) -> None:
    notes.append(order)
app = App(note)
""",
    "switch": """
def kind(message: Message) -> str:
    return "new"
orders = Switch("orders", by=kind, otherwise=Drop())
@orders.case("new")
async def note(order: int) -> None:
    seen.append(order)
app = App(orders)
""",
    "password": """
def password() -> Awaitable[str]: ...
app = App(ship, name="shop", broker=RedisBroker("redis://127.0.0.1:1", password=password))
""",
    "recursive alias": """
from typing import Union
from streamfw import Publisher
Json = Union[int, list["Json"]]
async def lifespan():
    yield seen
@subscriber("orders")
async def note(order: int, notes: Annotated[list[Json], State], out: Annotated[Publisher[Json], "out"]) -> None:
    notes.append(order)
app = App(note, lifespan=lifespan)
""",
    "return": """
@subscriber("orders")
async def note(order: int) -> Outcome | None:
    seen.append(order)
app = App(note)
""",
    "provided": """
def price() -> Decimal:
    return 7
@subscriber("orders")
async def note(order: int, price: Annotated[Decimal, Depends(price)]) -> None:
    seen.append(price)
app = App(note)
""",
}
NEEDING_DECIMAL = {
    "body": "async def note(order: Decimal) -> None: ...",
    "part of a body": "async def note(order: list[Decimal] | None) -> None: ...",
    "header": "async def note(order: int, price: Annotated[Decimal, Header('price')]) -> None: ...",
    "state": "async def note(order: int, price: Annotated[Decimal, State]) -> None: ...",
    "field": "@dataclass\nclass Order:\n    price: Decimal\nasync def note(order: Order) -> None: ...",
    "alias": "type Prices = dict[str, Decimal]\nasync def note(order: Prices) -> None: ...",
}


@pytest.fixture(params=[FUTURE, ""], ids=lambda line: "future" if line else "lazy")
def load(request, monkeypatch):
    def load(source):
        module = types.ModuleType("shop")
        monkeypatch.setitem(sys.modules, "shop", module)
        exec(compile(request.param + IMPORTS + source, "shop.py", "exec"), vars(module))
        return module

    return load


@pytest.mark.parametrize("place", RUNNING)
async def test_a_name_that_nothing_needs_may_be_undefined(load, place):
    shop = load(RUNNING[place])
    async with TestApp(shop.app) as tb:
        await tb.publish("orders", 7)
        await tb.settle()
    assert shop.seen == [7]
    assert "orders" in document_of(shop.app)["channels"]


@pytest.mark.parametrize("place", NEEDING_DECIMAL)
def test_a_needed_name_is_in_the_error(load, place):
    shop = load(NEEDING_DECIMAL[place] + "\napp = App(subscriber('orders')(note))")
    with pytest.raises(ExceptionGroup, match=r"note\('orders'\).*Decimal"):
        shop.app.build()


def test_the_error_names_an_undefined_generic(load):
    shop = load("async def note(order: Awaitable[int]) -> None: ...\napp = App(subscriber('orders')(note))")
    with pytest.raises(ExceptionGroup, match="name 'Awaitable' is not defined"):
        shop.app.build()


MODELS = """
import msgspec, pydantic
class Order(pydantic.BaseModel):
    price: Decimal
class Wrapped(msgspec.Struct):
    order: Order
"""


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
@pytest.mark.parametrize("place", ["alone", "list", "struct"])
def test_a_model_names_the_type_that_it_lacks_until_it_is_defined(load, codec, place):
    shop = load(MODELS)
    order = {"price": "1"}
    bodies = {
        "alone": (shop.Order, order),
        "list": (list[shop.Order], [order]),
        "struct": (shop.Wrapped, {"order": order}),
    }
    kind, value = bodies[place]
    decode = codec.decoder(kind)
    with pytest.raises((TypeError, ValueError, msgspec.ValidationError), match="name 'Decimal' is not defined"):
        decode(codec.encode(value))
    shop.Decimal = Decimal
    assert "Decimal('1')" in repr(decode(codec.encode(value)))
