"""A pydantic model gets back what it publishes, whatever its aliases are. Otherwise the body cannot be decoded."""

import dataclasses
from typing import Annotated

import msgspec
import pydantic
import pytest
from packaging.version import Version
from pydantic import (
    AliasChoices,
    AliasPath,
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    ValidationError,
    model_validator,
)
from pydantic.alias_generators import to_camel
from pydantic.dataclasses import dataclass
from typing_extensions import TypedDict

from streamfw import App, Batch, subscriber
from streamfw.codec import JsonCodec, MsgpackCodec
from streamfw.codec.row_types import RowType
from streamfw.testing import TestApp

CODECS = pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
READS_WRITTEN_NAMES = pytest.mark.skipif(Version(pydantic.VERSION) < Version("2.13"), reason="needs pydantic 2.13")


@CODECS
@pytest.mark.parametrize(
    "config",
    [
        {},
        {"populate_by_name": True},
        {"alias_generator": to_camel},
        {"validate_by_alias": False, "validate_by_name": True},
        {"extra": "forbid"},
        {"defer_build": True},
    ],
    ids=lambda config: next(iter(config), "plain"),
)
@pytest.mark.parametrize("default", [{}, {"default": 0}], ids=["required", "default"])
@READS_WRITTEN_NAMES
def test_the_value_arrives(default, config, codec):
    for aliases in [
        {},
        {"alias": "total"},
        {"serialization_alias": "total"},
        {"validation_alias": "total"},
        {"serialization_alias": "total", "validation_alias": "sum"},
        {"serialization_alias": "total", "validation_alias": AliasChoices("sum", AliasPath("sums", 0))},
        {"serialization_alias": "total", "validation_alias": AliasPath("total", 0)},
    ]:

        class Order(BaseModel):
            model_config = ConfigDict(**config)
            total_cents: int = Field(**aliases, **default)

        decode = codec.decoder(Order)
        assert decode(codec.encode(Order.model_construct(total_cents=500))).total_cents == 500, aliases


class Cleanup(BaseModel):
    dry_run: bool = Field(default=False, serialization_alias="dryRun")


@dataclass
class Line:
    cents: int = Field(default=0, serialization_alias="price")
    count: int = Field(default=0, alias="n")


@dataclasses.dataclass
class Standard:
    cents: Annotated[int, Field(serialization_alias="price")] = 0
    count: Annotated[int, Field(alias="n")] = 0


class Typed(TypedDict, total=False):
    cents: Annotated[int, Field(serialization_alias="price")]


class Cart(BaseModel):
    type: Cleanup  # These two names are also keys of pydantic's schemas.
    default: list[Line] = []
    standard: Standard | None = None
    typed: Typed = {}
    parent: Cart | None = None


class Wrapper(msgspec.Struct):
    cleanup: Cleanup


DRY = Cleanup(dry_run=True)


@CODECS
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Cleanup | None, DRY),
        (dict[str, list[Cleanup]], {"a": [DRY]}),
        (Wrapper, Wrapper(DRY)),
        (Line, Line(cents=5, n=2)),
        (list[Line], [Line(cents=5, n=2)]),
        (Standard, Standard(5, 2)),
        (list[Standard], [Standard(5, 2)]),
        (
            Cart,
            Cart(type=DRY, default=[Line(cents=5)], standard=Standard(5, 2), typed={"cents": 5}, parent=Cart(type=DRY)),
        ),
    ],
)
@READS_WRITTEN_NAMES
def test_the_value_arrives_at_any_depth(annotation, value, codec):
    assert codec.decoder(annotation)(codec.encode(value)) == value


def test_neither_the_model_nor_the_body_changes():
    JsonCodec().decoder(Cleanup)
    assert JsonCodec().encode(DRY) == b'{"dryRun":true}'
    assert Cleanup.model_validate({"dryRun": True}).dry_run is False


class Renamed(BaseModel):
    id: int = Field(validation_alias="user_id")
    event_id: int = Field(validation_alias="id")


@READS_WRITTEN_NAMES
def test_a_foreign_body_is_read_as_the_model_says():
    assert JsonCodec().decoder(Cleanup)(b'{"dryRun": false, "dry_run": true}').dry_run is True
    foreign = JsonCodec().decoder(Renamed)(b'{"user_id": 1, "id": 2}')
    assert (foreign.id, foreign.event_id) == (1, 2)
    assert JsonCodec().decoder(Renamed)(JsonCodec().encode(foreign)) == foreign


@READS_WRITTEN_NAMES
def test_each_validator_runs_once():
    class Doubling(Cleanup):
        cents: int

        @model_validator(mode="after")
        def double(self):
            self.cents *= 2
            return self

    arrived = JsonCodec().decoder(Doubling)(b'{"dryRun": true, "cents": 1}')
    assert (arrived.dry_run, arrived.cents) == (True, 2)


class WithInit(BaseModel):
    force: bool = Field(default=False, serialization_alias="Force")
    cleanup: Cleanup = Cleanup()

    def __init__(self, **values):
        super().__init__(**values)


@pytest.mark.parametrize("body", [b'{"Force": true}', b'{"cleanup": {"dryRun": true}}'])
@READS_WRITTEN_NAMES
def test_a_value_that_an_own_init_would_ignore_fails_the_body(body):
    decode = JsonCodec().decoder(WithInit)
    with pytest.raises(ValidationError, match="which the __init__ of WithInit does not read"):
        decode(body)
    assert decode(b'{"force": true, "cleanup": {"dry_run": true}}') == WithInit(force=True, cleanup=DRY)


@READS_WRITTEN_NAMES
def test_a_row_reads_the_column_that_a_publish_writes():
    row_type = RowType(Cleanup)
    assert row_type.accepted_types("dryRun") is not None
    assert row_type.build({"dryRun": True}) == DRY


@pytest.mark.parametrize("extra", ["ignore", "forbid", "allow"])
@pytest.mark.parametrize("mode", ["before", "wrap"])
@CODECS
@READS_WRITTEN_NAMES
def test_the_defaults_of_a_validator_do_not_replace_the_value(codec, mode, extra):
    validators = {
        "before": lambda cls, body: {"dry_run": False, **body},
        "wrap": lambda cls, body, validate: validate({"dry_run": False, **body}),
    }

    class Filled(Cleanup, extra=extra):
        parent: Filled | None = None
        fill = model_validator(mode=mode)(classmethod(validators[mode]))

    value = Filled(dry_run=True, parent={"dry_run": True})
    assert codec.decoder(Filled)(codec.encode(value)) == value


@READS_WRITTEN_NAMES
def test_a_validator_may_convert_the_written_name_itself():
    class Converting(Cleanup):
        @model_validator(mode="before")
        @classmethod
        def convert(cls, body):
            return {**body, "dry_run": body["dryRun"] == "sure"}

    assert JsonCodec().decoder(Converting)(b'{"dryRun": "sure"}').dry_run is True


@CODECS
@pytest.mark.parametrize(
    ("annotation", "body"),
    [
        (Cleanup, lambda cleanup: cleanup),
        (Cleanup | int | None, lambda cleanup: cleanup),
        (dict[str, list[Cleanup]], lambda cleanup: {"a": [cleanup]}),
        (tuple[int, Cleanup], lambda cleanup: [1, cleanup]),
        (Wrapper, lambda cleanup: {"cleanup": cleanup}),
        (Cart, lambda cleanup: {"type": {}, "price": 1, "parent": {"type": cleanup}}),
    ],
)
def test_an_older_pydantic_fails_a_body_with_only_the_written_name(monkeypatch, codec, annotation, body):
    monkeypatch.setattr(pydantic, "VERSION", "2.12.5")
    decode = codec.decoder(annotation)
    assert "dry_run=True" in repr(decode(codec.encode(body({"dry_run": True}))))
    with pytest.raises((ValueError, msgspec.ValidationError), match=r"published as 'dryRun'.*upgrade pydantic"):
        decode(codec.encode(body({"dryRun": True})))


async def test_with_an_older_pydantic_such_a_body_is_a_dead_letter(monkeypatch):
    monkeypatch.setattr(pydantic, "VERSION", "2.12.5")

    @subscriber("cleanups")
    async def clean(cleanup: Cleanup) -> None: ...

    async with TestApp(App(clean), raise_errors=False) as tb:
        await tb.publish("cleanups", DRY)
        await tb.settle()
    tb.assert_dead_lettered(clean, times=1, reason="published as 'dryRun'")


@READS_WRITTEN_NAMES
async def test_handlers_batches_and_replies_get_the_value():
    seen = []

    @subscriber("one")
    async def one(cleanup: Cleanup) -> Cleanup:
        return cleanup

    @subscriber("many", batch=Batch(2))
    async def many(cleanups: list[Cleanup]) -> None:
        seen.extend(cleanups)

    app = App(one, many, broker="memory://")
    async with TestApp(app) as tb:
        await tb.publish("many", DRY)
        await tb.settle()
        seen.append(await app.request("one", DRY, reply=Cleanup))
    assert seen == [DRY, DRY]
    assert app.build().warnings == []


@READS_WRITTEN_NAMES
def test_a_validator_converts_back_what_a_serializer_has_changed():
    class Price(BaseModel):
        cents: Annotated[int, PlainSerializer(lambda cents: cents / 100), Field(serialization_alias="euros")]

        @model_validator(mode="before")
        @classmethod
        def from_euros(cls, data):
            return data if "cents" in data else {"cents": round(data["euros"] * 100)}

    assert JsonCodec().decoder(Price)(b'{"euros": 5.0}').cents == 500
