"""The bodies of one run: each field type of the library in LIBRARY, inside the container in CONTAINER.

This module only declares types. It makes no value of them.
"""

import dataclasses
import importlib
import os
import random
from collections.abc import Iterator
from datetime import datetime
from typing import NamedTuple, TypedDict

import msgspec

CONTAINER = os.environ["CONTAINER"]
library = importlib.import_module(f"{os.environ['LIBRARY']}_types")


class Case(NamedTuple):
    name: str
    annotation: object
    body: bytes


def case_of(name, field_type, sample):
    body = f'{{"type": "order", "value": {sample}}}'
    match CONTAINER:
        case "model":
            annotation = library.model_of(field_type)
        case "dataclass":
            annotation = dataclasses.make_dataclass("Order", [("value", field_type)])
        case "TypedDict":
            annotation = TypedDict("Order", {"value": field_type})  # noqa: UP013 - its type is a variable
        case "union":
            annotation = library.union_of(field_type)
        case "list":
            annotation = list[field_type]
            body = f"[{sample}]"
        case "optional":
            annotation = list[field_type | None]
            body = f"[{sample}]"
    return Case(name, annotation, body.encode())


def show(case, body):
    """Print the classes and the value of a decoded body."""
    match body:
        case [field] | {"value": field}:
            pass
        case _:
            field = body.value
    if isinstance(field, msgspec.Raw):
        content = bytes(field)
    elif isinstance(field, datetime):
        content = field.isoformat()  # each library has its own class for an offset
    elif isinstance(field, Iterator):
        content = list(field)
    elif hasattr(field, "get_secret_value"):
        content = field.get_secret_value()
    else:
        content = field
    print(f"{case.name}: {type(body).__name__} of {type(field).__name__} {content!r}")


CASES = [case_of(name, *entry) for name, entry in library.TYPES.items() if library.can_hold(CONTAINER, name)]
random.Random(CONTAINER).shuffle(CASES)  # so that related types, such as UUID and UUID4, take turns at being first
