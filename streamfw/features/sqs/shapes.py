"""The requests of the JSON protocol, and their decoding. Unknown fields are ignored."""

from __future__ import annotations

import json
import re
from typing import TypeVar

import msgspec

from .errors import SqsError, missing

T = TypeVar("T")
_VALUES = 20_000  # of one request; the fullest batch has under 1,000


class Shape(msgspec.Struct, rename="pascal", omit_defaults=True, gc=False):
    """The base of all requests."""


class OfQueue(Shape):
    queue_url: str


class Value(Shape):
    data_type: str = ""
    string_value: str | None = None
    binary_value: bytes | None = None
    string_list_values: list[str] | None = None
    binary_list_values: list[bytes] | None = None


class Entry(Shape):
    """One message: a request with `queue_url`, or a part of a batch with `id`."""

    queue_url: str = ""
    id: str = ""


class Send(Entry):
    message_body: str = ""
    delay_seconds: int | None = None
    message_attributes: dict[str, Value] | None = None
    message_system_attributes: dict[str, Value] | None = None
    message_deduplication_id: str | None = None
    message_group_id: str | None = None


class Settle(Entry):
    receipt_handle: str = ""
    visibility_timeout: int | None = None


class SendBatch(OfQueue):
    entries: list[Send] = []


class SettleBatch(OfQueue):
    entries: list[Settle] = []


class Receive(OfQueue):
    attribute_names: list[str] | None = None
    message_system_attribute_names: list[str] | None = None
    message_attribute_names: list[str] | None = None
    max_number_of_messages: int | None = None
    visibility_timeout: int | None = None
    wait_time_seconds: int | None = None
    receive_request_attempt_id: str | None = None


class Named(Shape):
    queue_name: str


class Create(Named):
    attributes: dict[str, str] = {}
    tags: dict[str, str] = msgspec.field(default_factory=dict, name="tags")


class Listing(Shape):
    queue_url: str = ""
    queue_name_prefix: str = ""
    next_token: str | None = None
    max_results: int | None = None


class GetAttributes(OfQueue):
    attribute_names: list[str] = []


class SetAttributes(OfQueue):
    attributes: dict[str, str]


class Tag(OfQueue):
    tags: dict[str, str]


class Untag(OfQueue):
    tag_keys: list[str]


class Labelled(OfQueue):
    label: str


class Permission(Labelled):
    actions: list[str]
    accounts: list[str] = msgspec.field(name="AWSAccountIds")


class StartMove(Shape):
    source_arn: str
    destination_arn: str | None = None
    max_number_of_messages_per_second: int | None = None


class ListMoves(Shape):
    source_arn: str
    max_results: int | None = None


class CancelMove(Shape):
    task_handle: str


def _has_too_many_values(body: bytes) -> bool:
    """Count without decoding, because millions of tiny values would take 30 times their size in memory."""
    if body.count(b",") + body.count(b"[") + body.count(b"{") <= _VALUES:
        return False
    parts = body.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"', 4 * _VALUES)
    return sum(map(b"".join(parts[::2]).count, b",[{")) > _VALUES  # the even parts are outside of strings


def _without_nulls(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """In the protocols of AWS, a null stands for an absent field."""
    return {name: value for name, value in pairs if value is not None}


def decode(body: bytes, shape: type[T]) -> T:
    """Return a request, or raise `SqsError`."""
    if len(body) > _VALUES and _has_too_many_values(body):
        raise SqsError("SerializationException", f"The request has more than {_VALUES} JSON values.")
    try:
        try:
            return msgspec.json.decode(body or b"{}", type=shape)
        except msgspec.DecodeError:
            # msgspec refuses lone surrogates. As another forbidden character, they fail only their entry of a batch.
            text = json.dumps(json.loads(body or b"{}", object_pairs_hook=_without_nulls), ensure_ascii=False)
            return msgspec.json.decode(re.sub("[\ud800-\udfff]", "\uffff", text), type=shape)
    except msgspec.ValidationError as error:
        if absent := re.match(r"Object missing required field `(\w+)`", str(error)):
            raise missing(absent[1]) from None
        raise SqsError("InvalidParameterValueException", f"{error}.") from None
    except (ValueError, RecursionError) as error:
        raise SqsError("SerializationException", f"The request is not valid JSON: {error}.") from None
