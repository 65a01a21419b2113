"""Pairs of annotations that are equal, or have one name, but do not decode alike."""

from decimal import Decimal
from typing import Annotated, Literal

from pydantic import BaseModel, Field, create_model


class Cat(BaseModel):
    age: int


class Dog(BaseModel):
    age: int


class Box[T](BaseModel):
    content: T


ANNOTATIONS_AND_BODIES = [
    (Cat | Dog, b'{"age": 1}'),
    (Dog | Cat, b'{"age": 1}'),
    (list[Cat | Dog], b'[{"age": 1}]'),
    (list[Dog | Cat], b'[{"age": 1}]'),
    (Annotated[int | str, Field(union_mode="left_to_right")], b'"1"'),
    (Annotated[str | int, Field(union_mode="left_to_right")], b'"1"'),
    (Literal[1], b"1"),
    (Literal[True], b"true"),
    (Box[float], b'{"content": "1.50"}'),
    (Box[Decimal], b'{"content": "1.50"}'),
    (create_model("Price", amount=float), b'{"amount": "1.50"}'),
    (create_model("Price", amount=Decimal), b'{"amount": "1.50"}'),
]
