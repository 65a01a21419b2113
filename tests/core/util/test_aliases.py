"""An alias from a `type` statement means what its value means."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Annotated, Literal

import pydantic
import pytest
from fastapi import Depends
from msgspec import ValidationError

from streamfw import App, Attempt, Batch, Header, Message, Retry, State, subscriber
from streamfw.codec import JsonCodec
from streamfw.message import Tombstone
from streamfw.testing import TestApp
from streamfw.util.aliases import without_aliases

type Raw = bytes
type Tenant = Annotated[str, Header("tenant")]
type Named[T] = Annotated[T, Header("tenant")]
type Try = Annotated[int, Attempt]
type Maybe[T] = T | None
type Page[T] = list[T]
type Same[T] = T
type Swapped[K, V] = dict[V, K]
type Nothing = None
type Whole = Message
type Reply = int | Retry
type Notes = list[str]
type Tree = int | list[Tree]
type Row[*Ts] = tuple[*Ts]
type Counts[K, V = int] = dict[K, V]
type Pair[K, V = K] = tuple[K, V]
type Boxes[T] = tuple[T, Box[T]]
type Odd = Annotated[int, {"unhashable": []}]
type Unknown = dict[str, Missing]  # noqa: F821
type Positive = Annotated[int, pydantic.Field(gt=0)]


class Box[T](pydantic.BaseModel):
    content: T


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        (Page[Page[Raw]], list[list[bytes]]),
        (Maybe[Raw] | int, bytes | int | None),
        (Same[Raw], bytes),
        (Swapped[int, str], dict[str, int]),
        (Annotated[Raw, "note"], Annotated[bytes, "note"]),
        (Page[Literal["a"]], list[Literal["a"]]),
        (Nothing, type(None)),
        (Counts[str], dict[str, int]),
        (Pair[str], tuple[str, str]),
        (Row[int, Raw], Row[int, bytes]),
        (Boxes[int], Boxes[int]),
        (tuple[str, *tuple[Raw, ...]], tuple[str, *tuple[Raw, ...]]),
        (Page[Tree], list[Tree]),
        (pydantic.JsonValue, pydantic.JsonValue),
    ],
)
def test_an_alias_is_replaced_unless_that_would_change_its_meaning(hint, expected):
    assert without_aliases(hint) == expected


def tenant_of(tenant: Tenant) -> str:
    return tenant


@pytest.mark.parametrize(
    ("hint", "body", "expected"),
    [
        (Raw, b'"aGVsbG8="', b'"aGVsbG8="'),
        (Tenant, "body", "acme"),
        (Named[Raw], "body", b"acme"),
        (Annotated[str, Depends(tenant_of)], "body", "acme"),
        (Try, 77, 1),
        (Maybe[int], Tombstone(), None),
        (Annotated[Notes, State], 1, ["state"]),
        (pydantic.JsonValue, [1, [2]], [1, [2]]),
    ],
)
async def test_a_parameter_gets_what_the_value_of_its_alias_asks_for(hint, body, expected):
    seen = []

    async def lifespan() -> AsyncIterator[Notes]:
        yield ["state"]

    @subscriber("orders")
    async def note(value: hint, message: Whole) -> None:
        seen.append(value)

    async with TestApp(App(note, lifespan=lifespan)) as tb:
        await tb.publish("orders", body, key="k", headers={"tenant": "acme"})
        await tb.settle()
    assert seen == [expected]


async def test_a_batch_and_a_result():
    @subscriber("orders", batch=Batch(2, 0))
    async def split(orders: Page[Raw]) -> None:
        assert orders == [b"1"]

    @subscriber("orders", group="doubling", publishes="doubled")
    async def double(order: int) -> Reply:
        return 2 * order

    async with TestApp(App(split, double)) as tb:
        await tb.publish("orders", 1)
        await tb.settle()
        tb.assert_acked(split, times=1)
        tb.assert_published("doubled", 2)


@dataclass
class Order:
    quantities: Page[Positive]


def test_the_argument_of_an_alias_in_a_field_keeps_its_constraint():
    with pytest.raises((ValueError, ValidationError), match="greater than 0"):
        JsonCodec().decoder(Order)(b'{"quantities": [-1]}')


def test_a_payload_is_published_although_the_alias_of_a_field_has_an_undefined_name():
    @dataclass
    class Event:
        details: Unknown

    assert JsonCodec().encode(Event({})) == b'{"details":{}}'


def test_a_type_that_the_decoder_cannot_hash_is_reported_with_its_parameter():
    @subscriber("orders")
    async def note(order: Odd | None) -> None: ...

    with pytest.raises(ExceptionGroup, match="parameter 'order': a body cannot be decoded"):
        App(note, broker="memory://").build()
