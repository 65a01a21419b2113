"""Every way in which a handler can end, and a handler of them for the event loop, a thread and a child process."""

import asyncio
import errno
import json
import os
import sqlite3
import subprocess
import sys
import tempfile
import threading
import urllib.error
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from email.message import Message as Headers
from types import MappingProxyType, SimpleNamespace
from typing import Annotated, NamedTuple, NoReturn

import httpx
import pydantic
import pydantic_core
import sqlalchemy.exc

from streamfw import Ack, DeadLetter, Drop, PartialFailure, Reject, Retry
from streamfw.errors import BrokerRefused, ConfigError, TooLarge

ADDRESS = "http://127.0.0.1/users/7"  # never requested


class Keywords(Exception):
    """Cannot be made from its `args`."""

    def __init__(self, *, status: int) -> None:
        super().__init__(f"status {status}")
        self.status = status


class Formats(Exception):
    """Can be made from its `args`, but then has another text."""

    def __init__(self, status: object) -> None:
        super().__init__(f"status {status}")


class Slots(Exception):
    __slots__ = ("status",)


@dataclass
class Fields(Exception):
    status: int


class Reduces(Exception):
    """Pickles itself as another class."""

    def __reduce__(self) -> tuple[object, ...]:
        return ValueError, ()


class Asks(Exception):
    """Its text calls a method of something that cannot be pickled."""

    def __init__(self) -> None:
        self.lock = threading.Lock()

    def __str__(self) -> str:
        return f"locked: {self.lock.locked()}"


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


class Group(ExceptionGroup):
    def __new__(cls, errors: list[Exception], status: int) -> Group:
        return super().__new__(cls, "several", errors)

    def __init__(self, errors: list[Exception], status: int) -> None:
        super().__init__("several", errors)
        self.status = status


class Fatal(BaseException): ...


class Later(Retry):
    def __init__(self) -> None:
        super().__init__(77)


class Refund(DeadLetter):
    def __init__(self, order: int) -> None:
        super().__init__(f"refund {order}")


class Order(pydantic.BaseModel):
    id: int


class BadField(ValueError):
    def __init__(self, field: str, why: str) -> None:
        super().__init__(f"{field}: {why}")


class BadStatus(Formats, ValueError): ...


def validate(error: Exception, hides_input: bool = False) -> None:
    """Raise the error of pydantic for a validator that raises `error`, and for a missing field."""

    class Checked(pydantic.BaseModel, hide_input_in_errors=hides_input):
        id: Annotated[int, pydantic.AfterValidator(lambda _: throw(error))]
        city: str

    Checked.model_validate({"id": 7})


class Unloadable:
    """Can be pickled, but not restored."""

    def __reduce__(self) -> tuple[object, ...]:
        return int, ("x",)


def unused_cursor() -> sqlite3.Cursor:
    with closing(sqlite3.connect(":memory:")) as connection:
        return connection.execute("select 1")


def make_class(name: str) -> type[Exception]:
    """Make a class that cannot be imported by its name, as the clients of boto3 do."""
    return type(name, (Keywords,), {})


Generated = make_class("NoSuchKey")


def throw(error: BaseException, **attributes: object) -> NoReturn:
    for name, value in attributes.items():
        setattr(error, name, value)
    raise error


def local_class() -> None:
    class Local(Keywords, LookupError): ...

    raise Local(status=404)


def httpx_status() -> None:
    with httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(404, json={"why": "gone"}))) as client:
        client.get(ADDRESS).raise_for_status()


class RequestInfo(NamedTuple):
    method: str
    headers: object


def with_read_only_headers() -> None:
    """Raise an error of the shape of aiohttp's."""
    headers = MappingProxyType({"Retry-After": "5"})
    throw(Exception(RequestInfo("GET", headers)), request_info=RequestInfo("GET", headers), headers=headers)


def urllib_status() -> None:
    with tempfile.TemporaryFile() as body:
        error = urllib.error.HTTPError(ADDRESS, 404, "gone", Headers(), body)
        error.close()
        raise error


def with_cause() -> None:
    try:
        httpx_status()
    except httpx.HTTPStatusError as error:
        raise LookupError("no user") from error


def with_context(suppressed: bool) -> None:
    try:
        raise Keywords(status=404)
    except Keywords:
        if suppressed:
            raise LookupError("no user") from None
        raise LookupError("no user")  # noqa: B904


def in_a_cycle() -> None:
    error = Keywords(status=404)
    throw(error, original=error)


def with_many_causes() -> None:
    error = Keywords(status=0)
    for status in range(1, 2000):
        later = Keywords(status=status)
        later.__cause__ = error
        error = later
    raise error


def caught(function: Callable[[], object]) -> Exception:
    try:
        function()
    except Exception as error:
        return error
    raise AssertionError("it has not failed")


ENDINGS: dict[str, Callable[[], object]] = {
    "nothing": lambda: None,
    "a value": lambda: {"id": 7},
    "a value that cannot be pickled": unused_cursor,
    "a list of such values": lambda: [threading.Lock()],
    "a value that cannot be restored": Unloadable,
    "a generator": lambda: (number for number in [1]),
    "a local class of outcomes": lambda: type("Local", (Later,), {}),
    **{f"return {cls.__name__}": (lambda cls=cls: cls) for cls in (Ack, Drop, DeadLetter, Reject, Retry)},
    **{f"return {cls.__name__}()": cls for cls in (Ack, Drop, DeadLetter, Reject, Retry, Later)},
    **{f"raise {cls.__name__}": (lambda cls=cls: throw(cls())) for cls in (Ack, Drop, DeadLetter, Reject, Later)},
    "an uncounted retry": lambda: throw(Retry(55, counted=False)),
    "an own dead letter": lambda: throw(Refund(7)),
    "a returned own dead letter": lambda: Refund(7),
    "a returned error": lambda: caught(httpx_status),
    "a plain error": lambda: int("x"),
    "a key": lambda: {}["user"],
    "an attribute": lambda: threading.Lock().missing,
    "a file": lambda: os.stat("/no/such/file"),
    "an errno": lambda: throw(OSError(errno.EAGAIN, "again")),
    "an encoding": lambda: b"\xff".decode(),
    "JSON": lambda: json.loads("{"),
    "syntax": lambda: compile("if", "script.py", "exec"),
    "an import": lambda: __import__("no_such_module"),
    "a program": lambda: throw(subprocess.CalledProcessError(3, ["convert"], stderr=b"bad")),
    "keywords": lambda: throw(Keywords(status=404)),
    "a formatted text": lambda: throw(Formats(404)),
    "slots": lambda: throw(Slots(), status=404),
    "a dataclass": lambda: throw(Fields(status=404)),
    "another class in its pickle": lambda: throw(Reduces("text"), status=404),
    "a local class": local_class,
    "a generated class": lambda: throw(Generated(status=404)),
    "a lock in its text": lambda: throw(Asks()),
    "no text": lambda: throw(Unprintable()),
    "a lock in its response": lambda: throw(
        Keywords(status=1), response=SimpleNamespace(status_code=404, lock=threading.Lock())
    ),
    "notes": lambda: throw(Keywords(status=404), __notes__=["for user 7"]),
    "a cause": with_cause,
    "a context": lambda: with_context(False),
    "a suppressed context": lambda: with_context(True),
    "a cycle": in_a_cycle,
    "many causes": with_many_causes,
    "a group": lambda: throw(ExceptionGroup("all", [caught(httpx_status), Group([caught(local_class)], 404)])),
    "a group of outcomes": lambda: throw(ExceptionGroup("all", [Refund(1), Refund(2)])),
    "a partial failure": lambda: throw(PartialFailure({0: caught(httpx_status)})),
    "httpx": httpx_status,
    "httpx's timeout": lambda: throw(httpx.ReadTimeout("late", request=httpx.Request("GET", ADDRESS))),
    "read-only headers": with_read_only_headers,
    "urllib": urllib_status,
    "pydantic": lambda: Order.model_validate({"id": "x"}),
    "pydantic with an own error": lambda: validate(BadField("id", "is taken")),
    "pydantic with a formatted text": lambda: validate(BadStatus(404)),
    "pydantic with an own type": lambda: validate(pydantic_core.PydanticCustomError("taken", "{id} is", {"id": 7})),
    "pydantic as for an email": lambda: validate(pydantic_core.PydanticCustomError("value_error", "no @"), True),
    "SQLAlchemy": lambda: throw(sqlalchemy.exc.IntegrityError("insert", (7,), Keywords(status=404))),
    "a refusal of streamfw": lambda: throw(BrokerRefused("no right"), of_rights=True),
    "a publish error": lambda: throw(TooLarge("big", name="orders", message_id="7", headers_over=3)),
    "a setting": lambda: throw(ConfigError("url", "is wrong")),
    "exit": lambda: sys.exit(),
    "exit with 0": lambda: sys.exit(0),
    "exit with 2": lambda: sys.exit(2),
    "exit with a text": lambda: sys.exit("usage"),
    "a base exception": lambda: throw(Fatal("text")),
    "a timeout": lambda: throw(TimeoutError()),
    "a cancellation": lambda: throw(asyncio.CancelledError()),
    "the end of an iterator": lambda: next(iter(())),
}


def validates_a_view(name: str) -> None:
    Order.model_validate({"id": memoryview(b"x")})  # as psycopg2 returns a bytea


def blocking(name: str) -> object:
    return ENDINGS[name]()


async def awaited(name: str) -> object:
    return ENDINGS[name]()


def blocking_batch(names: list[str]) -> list[Exception]:
    return [caught(ENDINGS[name]) for name in names]


async def awaited_batch(names: list[str]) -> list[Exception]:
    return blocking_batch(names)
