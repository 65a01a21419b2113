"""Codecs: what comes out is what went in, for every kind of annotation, and messages say how they are encoded."""

import dataclasses
import tomllib
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Annotated, Any, Literal, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest

from streamfw import App, Message, subscriber
from streamfw.codec import Codec, JsonCodec, MsgpackCodec, RawCodec
from streamfw.errors import Rejected
from streamfw.memory.broker import MemoryBroker
from streamfw.message import ERROR
from tests.helpers import eventually

NOW = datetime(2026, 1, 2, 3, 4, 5, 678, tzinfo=UTC)


class Order(msgspec.Struct):
    id: int
    at: datetime


@dataclasses.dataclass
class Plain:
    id: int
    at: datetime


class Typed(TypedDict):
    id: int
    name: str


class Model(pydantic.BaseModel):
    id: int = pydantic.Field(gt=0)
    at: datetime


VALUES: list[tuple[Any, Any]] = [
    (Order, Order(1, NOW)),
    (Plain, Plain(1, NOW)),
    (Typed, {"id": 1, "name": "tea"}),
    (Model, Model(id=1, at=NOW)),
    (list[Order], [Order(1, NOW), Order(2, NOW)]),
    (dict[str, int], {"a": 1}),
    (int | None, None),
    (str, "text"),
    (bytes, b"\xff\x00raw"),
]


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
@pytest.mark.parametrize(("annotation", "value"), VALUES, ids=[str(kind) for kind, _ in VALUES])
def test_values_survive(codec: Codec, annotation: Any, value: Any) -> None:
    assert codec.decoder(annotation)(codec.encode(value)) == value


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
def test_a_subclass_of_str_is_its_text(codec: Codec) -> None:
    class Safe(str):
        def __str__(self) -> str:
            return self  # as Django's SafeString does

    assert codec.encode(Safe("<b>")) == codec.encode("<b>")
    assert codec.encode({Safe("a"): [Safe("é")]}) == codec.encode({"a": ["é"]})


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
def test_what_is_not_the_annotation_is_refused(codec: Codec) -> None:
    for annotation in (Order, Plain, Typed, Model):
        with pytest.raises((msgspec.ValidationError, pydantic.ValidationError)):
            codec.decoder(annotation)(codec.encode({"id": "text"}))
    with pytest.raises(ValueError):
        codec.decoder(Model)(codec.encode({"id": -1, "at": NOW}))


# ------------------------------------------------------------------ pydantic


class Aliased(pydantic.BaseModel):
    item_name: str = pydantic.Field(alias="itemName")
    pieces: int = pydantic.Field(default=1, alias="count")


class Hot(pydantic.BaseModel):
    type: Literal["hot"] = "hot"
    degrees: int


class Cold(pydantic.BaseModel):
    type: Literal["cold"] = "cold"
    degrees: float


class Strict(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(strict=True)
    id: UUID
    at: datetime


@pydantic.dataclasses.dataclass
class Checked:
    item_name: str = pydantic.Field(alias="itemName")


@dataclasses.dataclass
class Around:
    order: Aliased
    at: pydantic.AwareDatetime


class Inside(msgspec.Struct):
    orders: list[Aliased]
    link: pydantic.AnyUrl


ALIASED, LINK = Aliased(itemName="tea", count=2), pydantic.AnyUrl("https://example.com/a")
ID = UUID("7f9c24e5-2f31-4a0e-8f0c-3d0f3f3f3f3f")
BY_PYDANTIC: list[tuple[Any, Any]] = [
    (Aliased, ALIASED),
    (Aliased | None, ALIASED),
    (Aliased | None, None),
    (Hot | Cold, Cold(degrees=1.5)),
    (Annotated[Hot | Cold, pydantic.Field(discriminator="type")], Hot(degrees=90)),
    (list[Aliased], [ALIASED]),
    (dict[str, Aliased], {"a": ALIASED}),
    (Around, Around(ALIASED, NOW)),
    (Inside, Inside([ALIASED], LINK)),
    (Checked, Checked(itemName="tea")),
    (Strict, Strict(id=ID, at=NOW)),
    (pydantic.AwareDatetime, NOW),
    (pydantic.AnyUrl, LINK),
    (pydantic.PositiveInt, 5),
]


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
@pytest.mark.parametrize(("annotation", "value"), BY_PYDANTIC, ids=[str(kind) for kind, _ in BY_PYDANTIC])
def test_what_pydantic_knows_survives_anywhere_in_an_annotation(codec: Codec, annotation: Any, value: Any) -> None:
    assert codec.decoder(annotation)(codec.encode(value)) == value


def test_models_are_written_by_alias_wherever_they_stand() -> None:
    one = b'{"itemName":"tea","count":2}'
    assert JsonCodec().encode(ALIASED) == one
    assert JsonCodec().encode([ALIASED]) == b"[%b]" % one
    assert JsonCodec().encode(Inside([ALIASED], LINK)) == b'{"orders":[%b],"link":"https://example.com/a"}' % one


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Annotated[int, pydantic.Field(gt=0)], -5),
        (list[pydantic.PositiveInt], [-5]),
        (pydantic.AwareDatetime, "2026-01-02T03:04:05"),
        (Around, {"order": {"item_name": "tea"}, "at": NOW}),
        (Inside, {"orders": [{"item_name": "tea"}], "link": "https://example.com"}),
    ],
)
def test_what_pydantic_forbids_reaches_no_handler(codec: Codec, annotation: Any, value: Any) -> None:
    with pytest.raises((msgspec.ValidationError, pydantic.ValidationError)):
        codec.decoder(annotation)(codec.encode(value))


def test_a_constraint_that_nobody_would_enforce_is_told_at_build() -> None:
    class Limited(msgspec.Struct):
        count: Annotated[int, pydantic.Field(gt=0)]

    Limited.__annotations__["count"] = Annotated[int, pydantic.Field(gt=0)]
    with pytest.raises(TypeError, match=r"Limited is msgspec's, which would not enforce it: write msgspec.Meta"):
        JsonCodec().decoder(Limited)


class Photo(pydantic.BaseModel):
    name: str
    data: bytes


class Account(pydantic.BaseModel):
    token: pydantic.SecretStr


def test_bytes_in_a_model_stay_bytes_where_the_form_has_them() -> None:
    photo = Photo(name="cat", data=b"\xff\xd8")
    assert MsgpackCodec().decoder(Photo)(MsgpackCodec().encode(photo)) == photo
    with pytest.raises(ValueError, match=r"data holds bytes that are not UTF-8, which JSON cannot carry"):
        JsonCodec().encode(photo)
    with pytest.raises(ValueError, match=r"\[0\].data|data holds"):
        JsonCodec().encode([photo])


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
def test_a_secret_is_received_and_never_published_as_asterisks(codec: Codec) -> None:
    got = codec.decoder(Account)(codec.encode({"token": "geheim"}))
    assert got.token.get_secret_value() == "geheim"
    with pytest.raises(ValueError, match="token is a SecretStr, which would be published as asterisks"):
        codec.encode(got)


async def test_the_error_of_a_model_names_the_field_and_not_its_value() -> None:
    letters: list[Message] = []

    @subscriber("accounts")
    async def handle(account: Account) -> None: ...

    @subscriber("accounts.dead", group="archive")
    async def dead(message: Message) -> None:
        letters.append(message)

    app = App(handle, dead, brokers={"default": MemoryBroker()})
    letter = await received(app, "accounts", {"token": ["geheim"]}, letters)
    assert "valid string - at `$.token`" in letter.headers[ERROR]
    assert "geheim" not in letter.headers[ERROR]


class Pool:
    pass


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
def test_what_no_body_becomes_is_told_at_build(codec: Codec) -> None:
    for annotation in (Pool, list[Pool], dict[str, Pool | None]):
        with pytest.raises(TypeError, match="has nothing that becomes Pool"):
            codec.decoder(annotation)


def test_a_raw_body_is_bytes() -> None:
    codec = RawCodec()
    assert codec.decoder(bytes)(b"x") == b"x"
    assert codec.encode(bytearray(b"x")) == b"x"
    with pytest.raises(TypeError, match="bytes"):
        codec.decoder(int)
    with pytest.raises(TypeError, match="bytes"):
        codec.encode("x")


class TomlCodec:
    """A codec of one's own."""

    content_type = "application/toml"

    def decoder(self, annotation: Any) -> Callable[[bytes], Any]:
        return lambda body: msgspec.convert(tomllib.loads(body.decode()), annotation)

    def encode(self, value: Any) -> bytes:
        return "".join(f"{name} = {item!r}\n" for name, item in msgspec.to_builtins(value).items()).encode()


class Pair(msgspec.Struct):
    a: int
    b: str


async def received(app: App, name: str, payload: object, seen: list[Any]) -> Any:
    async with app.running():
        await app.publish(name, payload)
        await eventually(lambda: seen)
    return seen[0]


async def test_an_apps_codec_encodes_and_decodes_and_is_named() -> None:
    seen: list[tuple[Pair, str | None]] = []

    @subscriber("pairs")
    async def handle(pair: Pair, message: Message) -> None:
        seen.append((pair, message.content_type))

    app = App(handle, brokers={"default": MemoryBroker()}, codec=TomlCodec())
    assert await received(app, "pairs", Pair(1, "x"), seen) == (Pair(1, "x"), "application/toml")


async def test_a_subscriber_may_have_a_codec_of_its_own() -> None:
    seen: list[Pair] = []

    @subscriber("pairs", codec=MsgpackCodec())
    async def handle(pair: Pair) -> None:
        seen.append(pair)

    app = App(handle, brokers={"default": MemoryBroker()})
    assert await received(app, "pairs", msgspec.msgpack.encode(Pair(1, "x")), seen) == Pair(1, "x")


async def test_a_payload_without_an_encoding_is_refused_with_its_name() -> None:
    async with App(brokers={"default": MemoryBroker()}).running() as app:
        with pytest.raises(Rejected, match="object"):
            await app.publish("pairs", object())
