"""Each type of the pages on standard library types, pydantic's types and network types in pydantic's manual, with a
sample in JSON.

Left out are the types that JSON has no form for (`Callable` and `type`), `SocketPath`, which needs a socket, and the
deprecated `PaymentCardNumber`.
"""

import collections
import ipaddress
import os
import pathlib
import re
from collections import abc
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from types import NoneType
from typing import Annotated, Any, Literal, NewType
from uuid import UUID
from zoneinfo import ZoneInfo

import own_types
import pydantic


class Customer(pydantic.BaseModel):
    first_name: str = pydantic.Field(alias="firstName")


class Cat(pydantic.BaseModel):
    kind: Literal["cat"]


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]


@pydantic.dataclasses.dataclass
class Parcel:
    grams: int


STANDARD_TYPES = {
    "None": (NoneType, "null"),
    "bool": (bool, "true"),
    "str": (str, '"thé ☕"'),
    "bytes": (bytes, '"tea"'),
    "int": (int, "9007199254740993"),
    "float": (float, "0.1"),
    "Decimal": (Decimal, '"4.20"'),
    "complex": (complex, '"1+2j"'),
    "Fraction": (Fraction, '"1/3"'),
    "datetime": (datetime, '"2027-01-09T10:20:30.000400+02:30"'),
    "date": (date, '"2027-01-09"'),
    "time": (time, '"10:20:30"'),
    "timedelta": (timedelta, '"P3DT30.5S"'),
    "ZoneInfo": (ZoneInfo, '"Europe/Oslo"'),
    "Enum": (own_types.Size, '"small"'),
    "IntEnum": (own_types.Level, "3"),
    "list": (list[int], "[1, 2]"),
    "tuple": (tuple[int, str], '[1, "a"]'),
    "NamedTuple": (own_types.Point, "[1, 2]"),
    "set": (set[int], "[1, 2]"),
    "frozenset": (frozenset[int], "[1, 2]"),
    "deque": (collections.deque[int], "[1, 2]"),
    "Sequence": (abc.Sequence[int], "[1]"),
    "dict": (dict[int, str], '{"1": "a"}'),
    "OrderedDict": (collections.OrderedDict[str, int], '{"b": 1, "a": 2}'),
    "defaultdict": (collections.defaultdict[str, int], '{"a": 1}'),
    "Counter": (collections.Counter[str], '{"a": 1}'),
    "TypedDict": (own_types.Address, '{"city": "Oslo"}'),
    "Iterable": (abc.Iterable[int], "[1, 2]"),
    "IPv4Address": (ipaddress.IPv4Address, '"192.0.2.1"'),
    "IPv4Interface": (ipaddress.IPv4Interface, '"192.0.2.1/24"'),
    "IPv4Network": (ipaddress.IPv4Network, '"192.0.2.0/24"'),
    "IPv6Address": (ipaddress.IPv6Address, '"2001:db8::1"'),
    "IPv6Interface": (ipaddress.IPv6Interface, '"2001:db8::1/64"'),
    "IPv6Network": (ipaddress.IPv6Network, '"2001:db8::/64"'),
    "UUID": (UUID, '"c4524ac0-e81e-4aa8-a595-0aec605a659a"'),
    "Literal": (Literal["a", "b"], '"b"'),
    "Any": (Any, '{"a": [1, null]}'),
    "Hashable": (abc.Hashable, '"a"'),
    "Pattern": (re.Pattern[str], '"^a+$"'),
    "Path": (pathlib.Path, '"reports/1.pdf"'),
    "PurePosixPath": (pathlib.PurePosixPath, '"reports/1.pdf"'),
    "PathLike": (os.PathLike[str], '"reports/1.pdf"'),
    "dataclass": (own_types.Line, '{"item": "tea"}'),
    "Union": (int | str, '"1"'),
    "NewType": (NewType("Report", pathlib.Path), '"reports/1.pdf"'),
    "TypeAliasType": (own_types.Scores, "[1, 2.5]"),
    "Generic": (own_types.Page[float], '{"rows": [1]}'),
}

PYDANTIC_TYPES = {
    "BaseModel": (Customer, '{"firstName": "Ada"}'),
    "RootModel": (pydantic.RootModel[list[int]], "[1]"),
    "pydantic_dataclass": (Parcel, '{"grams": 250}'),
    "Discriminator": (Annotated[Cat | Dog, pydantic.Discriminator("kind")], '{"kind": "dog"}'),
    "StrictBool": (pydantic.StrictBool, "true"),
    "StrictBytes": (pydantic.StrictBytes, '"tea"'),
    "StrictFloat": (pydantic.StrictFloat, "0.5"),
    "StrictInt": (pydantic.StrictInt, "1"),
    "StrictStr": (pydantic.StrictStr, '"tea"'),
    "StringConstraints": (Annotated[str, pydantic.StringConstraints(to_upper=True)], '"tea"'),
    "conbytes": (pydantic.conbytes(max_length=3), '"tea"'),
    "condate": (pydantic.condate(gt=date(2000, 1, 1)), '"2027-01-09"'),
    "condecimal": (pydantic.condecimal(decimal_places=2), '"4.20"'),
    "confloat": (pydantic.confloat(gt=0), "0.5"),
    "confrozenset": (pydantic.confrozenset(int, max_length=2), "[1]"),
    "conint": (pydantic.conint(gt=0), "1"),
    "conlist": (pydantic.conlist(int, max_length=2), "[1]"),
    "conset": (pydantic.conset(int, max_length=2), "[1]"),
    "constr": (pydantic.constr(pattern="^t"), '"tea"'),
    "PositiveInt": (pydantic.PositiveInt, "1"),
    "NegativeInt": (pydantic.NegativeInt, "-1"),
    "NonPositiveInt": (pydantic.NonPositiveInt, "0"),
    "NonNegativeInt": (pydantic.NonNegativeInt, "0"),
    "PositiveFloat": (pydantic.PositiveFloat, "0.5"),
    "NegativeFloat": (pydantic.NegativeFloat, "-0.5"),
    "NonPositiveFloat": (pydantic.NonPositiveFloat, "0"),
    "NonNegativeFloat": (pydantic.NonNegativeFloat, "0"),
    "FiniteFloat": (pydantic.FiniteFloat, "0.5"),
    "UUID1": (pydantic.UUID1, '"c4524ac0-e81e-1aa8-a595-0aec605a659a"'),
    "UUID3": (pydantic.UUID3, '"c4524ac0-e81e-3aa8-a595-0aec605a659a"'),
    "UUID4": (pydantic.UUID4, '"c4524ac0-e81e-4aa8-a595-0aec605a659a"'),
    "UUID5": (pydantic.UUID5, '"c4524ac0-e81e-5aa8-a595-0aec605a659a"'),
    "UUID6": (pydantic.UUID6, '"c4524ac0-e81e-6aa8-a595-0aec605a659a"'),
    "UUID7": (pydantic.UUID7, '"c4524ac0-e81e-7aa8-a595-0aec605a659a"'),
    "UUID8": (pydantic.UUID8, '"c4524ac0-e81e-8aa8-a595-0aec605a659a"'),
    "FilePath": (pydantic.FilePath, '"own_types.py"'),
    "DirectoryPath": (pydantic.DirectoryPath, '"."'),
    "NewPath": (pydantic.NewPath, '"new.pdf"'),
    "ImportString": (pydantic.ImportString, '"math.cos"'),
    "Json": (pydantic.Json[list[int]], '"[1, 2]"'),
    "JsonValue": (pydantic.JsonValue, '{"a": [1, null]}'),
    "Secret": (pydantic.Secret[date], '"2001-01-09"'),
    "SecretStr": (pydantic.SecretStr, '"tea"'),
    "SecretBytes": (pydantic.SecretBytes, '"tea"'),
    "ByteSize": (pydantic.ByteSize, '"2 KiB"'),
    "PastDate": (pydantic.PastDate, '"2001-01-09"'),
    "FutureDate": (pydantic.FutureDate, '"2999-01-09"'),
    "PastDatetime": (pydantic.PastDatetime, '"2001-01-09T10:20:30Z"'),
    "FutureDatetime": (pydantic.FutureDatetime, '"2999-01-09T10:20:30Z"'),
    "AwareDatetime": (pydantic.AwareDatetime, '"2027-01-09T10:20:30+01:00"'),
    "NaiveDatetime": (pydantic.NaiveDatetime, '"2027-01-09T10:20:30"'),
    "Base64Bytes": (pydantic.Base64Bytes, '"/wA="'),
    "Base64Str": (pydantic.Base64Str, '"dGVhcw=="'),
    "Base64UrlBytes": (pydantic.Base64UrlBytes, '"_wA="'),
    "Base64UrlStr": (pydantic.Base64UrlStr, '"dGVhcw=="'),
    "OnErrorOmit": (list[pydantic.OnErrorOmit[int]], '[1, "a"]'),
    "FailFast": (Annotated[list[int], pydantic.FailFast()], "[1]"),
    "AnyUrl": (pydantic.AnyUrl, '"s3://reports/1.pdf"'),
    "AnyHttpUrl": (pydantic.AnyHttpUrl, '"http://example.com"'),
    "HttpUrl": (pydantic.HttpUrl, '"https://example.com/a?b=1"'),
    "AnyWebsocketUrl": (pydantic.AnyWebsocketUrl, '"ws://example.com"'),
    "WebsocketUrl": (pydantic.WebsocketUrl, '"wss://example.com"'),
    "FileUrl": (pydantic.FileUrl, '"file:///reports/1.pdf"'),
    "FtpUrl": (pydantic.FtpUrl, '"ftp://example.com"'),
    "PostgresDsn": (pydantic.PostgresDsn, '"postgres://a.example.com,b.example.com/shop"'),
    "CockroachDsn": (pydantic.CockroachDsn, '"cockroachdb://example.com/shop"'),
    "AmqpDsn": (pydantic.AmqpDsn, '"amqp://example.com"'),
    "RedisDsn": (pydantic.RedisDsn, '"redis://example.com"'),
    "MongoDsn": (pydantic.MongoDsn, '"mongodb://example.com"'),
    "KafkaDsn": (pydantic.KafkaDsn, '"kafka://example.com"'),
    "NatsDsn": (pydantic.NatsDsn, '"nats://example.com"'),
    "MySQLDsn": (pydantic.MySQLDsn, '"mysql://example.com"'),
    "MariaDBDsn": (pydantic.MariaDBDsn, '"mariadb://example.com"'),
    "ClickHouseDsn": (pydantic.ClickHouseDsn, '"clickhouse://example.com"'),
    "SnowflakeDsn": (pydantic.SnowflakeDsn, '"snowflake://example.com"'),
    "EmailStr": (pydantic.EmailStr, '"ada@example.com"'),
    "NameEmail": (pydantic.NameEmail, '"Ada <ada@example.com>"'),
    "IPvAnyAddress": (pydantic.IPvAnyAddress, '"192.0.2.1"'),
    "IPvAnyInterface": (pydantic.IPvAnyInterface, '"192.0.2.1/24"'),
    "IPvAnyNetwork": (pydantic.IPvAnyNetwork, '"192.0.2.0/24"'),
}

TYPES = STANDARD_TYPES | PYDANTIC_TYPES

# pydantic cannot read what it writes for these, or reading uses the value up.
NOT_WRITTEN = {"Iterable", "Json", "Secret", "SecretBytes", "SecretStr"}
# A list or a dict does not know its annotation, and only that says how to write these.
WRITTEN_ONLY_IN_A_CLASS = {"Base64Str", "Base64UrlStr", "ImportString", "StrictBytes", "conbytes"}


def can_hold(container, name):
    """Outside of a model, bytes have the form that msgspec gives them, and a lazy `Iterable` is refused."""
    return name not in ("bytes", "Iterable") or container in ("model", "union")


def can_write(container, name):
    if name in WRITTEN_ONLY_IN_A_CLASS:
        return container in ("model", "dataclass", "union")
    return name not in NOT_WRITTEN


def model_of(field_type):
    return pydantic.create_model("Order", value=(field_type, ...))


def union_of(field_type):
    return model_of(field_type | None) | pydantic.create_model("Cancelled", reason=(str, ...))


def decode(text, annotation):
    return pydantic.TypeAdapter(annotation).validate_json(text)
