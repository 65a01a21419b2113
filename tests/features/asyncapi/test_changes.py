"""Which changes break other services, in each direction, and ``--check``."""

import dataclasses
import datetime as dt
import enum
import json
import uuid
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest
import typer
from msgspec import Meta
from typer.testing import CliRunner

from streamfw import App, Header, Message, Publisher, subscriber
from streamfw.asyncapi import breaking_changes, document_of
from streamfw.change import Change
from streamfw.cli.asyncapi import asyncapi
from streamfw.codec import JsonCodec, MsgpackCodec
from streamfw.debezium import DebeziumEnvelope
from streamfw_kafka import Topic
from streamfw_postgres import QueueTable
from streamfw_rabbit import Exchange, RabbitQueue
from streamfw_redis import Channel

from . import shop
from .shop import Cat, Dog, Paid, Pet, Refunded, Tree, taking


def struct(*fields, **options):
    return msgspec.defstruct("Order", fields, **options)


def at(kind, **options):
    return struct(("at", kind), **options)


def model(kind):
    return pydantic.create_model("Order", at=(kind, ...))


@dataclasses.dataclass
class Forest:
    name: int
    children: list[Forest]


def changes(old, new):
    return breaking_changes(document_of(old), document_of(new))


ID = ("id", int)
# Old and new type; a part of the sentence if the app sends it, and if it receives it. None: nothing breaks.
TYPES = [
    (struct(ID), pydantic.create_model("Renamed", id=(int, ...)), None, None),
    (struct(ID), struct(ID, ("note", str, "")), None, None),
    (struct(ID), struct(ID, ("note", str)), None, "payload.note is now required"),
    (struct(ID, ("note", str)), struct(ID), "payload.note is no longer sent", None),
    (struct(ID, ("note", str, "")), struct(ID), "payload.note is no longer sent", None),
    (struct(ID), struct(("id", int, 0), omit_defaults=True), "payload.id may now be missing", None),
    (struct(("a_b", int)), struct(("a_b", int), rename="camel"), "payload.a_b is no longer", "payload.aB is now req"),
    (struct(ID), struct(("id", str)), "payload.id may now be string (before: integer)", "may no longer be integer"),
    (struct(ID), struct(ID, forbid_unknown_fields=True), None, "may no longer have unknown fields"),
    (struct(forbid_unknown_fields=True), struct(("id", int, 0)), "payload.id is new", None),
    (struct(ID, forbid_unknown_fields=True), struct(forbid_unknown_fields=True), "no longer sent", "is now refused"),
    (int, float, "may now be number", None),
    (float, int, None, "may no longer be number"),
    (list[int], list[int | None], "payload[] may now be null", None),
    (int, Any, "may now be any value", None),
    (Any, int, None, "may no longer be any value"),
    (Literal["a"], Literal["a", "b"], 'may now be "b"', None),
    (Literal["a", "b"], Literal["a"], None, 'may no longer be "b"'),
    (shop.Size, Literal["l", "s"], None, None),
    (shop.Size, str, "may now be string", None),
    (Paid, Paid | Refunded, "payload may now be Refunded (before: Paid)", None),
    (Cat | Dog, Pet, None, "payload.kind is now required"),
    (list[Paid], list[Paid | Refunded], "may now be Refunded (before: Paid)", None),
    (Paid | Refunded, Refunded | Paid, None, None),
    (Pet, Cat, None, "may no longer be Dog"),
    (list[Dog], list[Pet], "may now be Cat", "payload[].kind is now required"),
    (Tree, Forest, "payload.name may now be integer", "payload.name may no longer be string"),
    (int, Annotated[int, Meta(gt=0)], None, "now has exclusiveMinimum 0 (before: none)"),
    (Annotated[int, Meta(ge=1)], Annotated[int, Meta(gt=0)], None, None),
    (Annotated[float, Meta(lt=1)], Annotated[float, Meta(le=1)], "now has maximum 1", None),
    (Annotated[str, Meta(max_length=5)], str, "now has no maxLength (before: maxLength 5)", None),
    (Annotated[int, Meta(multiple_of=2)], Annotated[int, Meta(multiple_of=4)], None, "now has multipleOf 4"),
    (str, uuid.UUID, None, "now has format uuid"),
    (dt.date, dt.timedelta, "now has format duration", "now has format duration"),
    (dict[str, int], dict[str, str], "payload.* may now be string", "payload.* may no longer be integer"),
    (dict[str, int], dict[shop.Size, int], None, "payload.<key> may no longer be"),
    (tuple[int, str], tuple[int, int], "payload[1] may now be integer", "payload[1] may no longer be string"),
    (tuple[int, int], list[int], "now has no minItems", None),
    (struct(ID, ("n", int, 0), array_like=True), struct(ID, array_like=True), "payload[1] is no longer sent", None),
    (str, dt.datetime, None, "now has format date-time"),
    (at(list[dt.time] | None), at(list[str] | None), "payload.at[] now has no format", None),
    (dict[str, tuple[str, int]], dict[str, tuple[dt.datetime, int]], None, "payload.*[0] now has format"),
    (at(str, tag="a") | at(dt.time, tag="b"), at(dt.time, tag="a") | at(dt.time, tag="b"), None, "now has format"),
    (at(str, tag=True, array_like=True), at(dt.time, tag=True, array_like=True), None, "payload[1] now has format"),
    (at(dt.datetime), model(dt.datetime), None, None),
    (at(dt.datetime), model(pydantic.AwareDatetime), None, "now has x-streamfw-timezone True"),
    (model(pydantic.AwareDatetime), at(Annotated[dt.datetime, Meta(tz=True)]), None, None),
    (model(str), model(Decimal), None, "now has format decimal"),
    (dict[str, int], dict[int, int], None, "payload.<key> now has pattern"),
    (model(dict[int, int]), model(dict[str, int]), "payload.at.<key> now has no pattern", None),
    (dict[str, Any], struct(("id", int, 0)), None, "payload.id may no longer be any value"),
    (Literal["ab", 1], Annotated[str, Meta(max_length=2)] | Annotated[int, Meta(gt=0)], "may now be", None),
    (Literal["ab"], Annotated[str, Meta(max_length=1)], "may now be", "now has maxLength 1"),
    (enum.IntFlag("Rights", "READ WRITE"), Literal[1, 2], None, "may no longer be integer"),
    (struct(ID), bytes, "the content type is now application/octet-stream", None),
]


@pytest.mark.sampled
@pytest.mark.parametrize(("old", "new", "sent", "received"), TYPES, ids=range(len(TYPES)))
def test_a_changed_type_in_each_direction(old, new, sent, received):
    found = changes(*(App(taking(kind), publishers=[Publisher[kind]("orders")]) for kind in (old, new)))
    for who, expected in (("readers of 'orders': ", sent), ("publishers to 'orders': ", received)):
        theirs = [one for one in found if one.startswith(who)]
        assert any(expected in one for one in theirs) if expected else theirs == [], found


@pytest.mark.slow
def test_a_change_is_named_whenever_the_new_decoder_refuses_an_old_message():
    documents = {name: document_of(App(taking(kind))) for name, (kind, *_) in shop.BODIES.items()}
    for new, (kind, *_) in shop.BODIES.items():
        decode = JsonCodec().decoder(kind)
        for old, (_, value, _) in shop.BODIES.items():
            if not breaking_changes(documents[old], documents[new]):
                decode(JsonCodec().encode(value))


def test_names_that_come_and_go():
    small, large = App(taking(int)), App(taking(int), taking(int, "mails"), publishers=[Publisher[int]("bills")])
    assert changes(small, large) == []
    assert changes(large, small) == [
        "publishers to 'mails': the app no longer subscribes to it",
        "readers of 'bills': the app no longer publishes there",
    ]


def test_a_name_that_moves_to_another_broker():
    brokers = {"default": "memory://", "events": "memory://"}
    old, new = (App(taking(int, broker=name), brokers=brokers) for name in ("events", "default"))
    assert changes(old, new) == ["publishers to 'orders' on broker 'events': the app no longer subscribes to it"]


def test_each_group_must_take_what_publishers_send():
    old = App(taking(struct(ID)), taking(Any, group="audit"))
    assert changes(old, App(taking(struct(ID), group="other"))) == []
    new = App(taking(struct(ID)), taking(struct(ID, ("note", str)), group="audit"))
    assert len(changes(old, new)) == 1


def test_headers():
    @subscriber("orders")
    async def optional(order: int, tenant: Annotated[str, Header("tenant")] = "") -> None: ...

    @subscriber("orders")
    async def required(order: int, tenant: Annotated[str, Header("tenant")]) -> None: ...

    assert changes(App(taking(int)), App(optional)) == changes(App(required), App(taking(int))) == []
    assert changes(App(optional), App(required)) == ["publishers to 'orders': headers.tenant is now required"]


def test_a_header_is_text_and_never_null():
    def app(kind, **given):
        async def handle(order: int, tries: Annotated[kind, Header("tries")]) -> None: ...

        return App(subscriber("orders")(partial(handle, **given)))

    assert changes(app(int), app(str)) == changes(app(str), app(bytes)) == changes(app(int | None), app(int)) == []
    assert changes(app(str), app(int)) == [
        "publishers to 'orders': headers.tries may no longer be string (now: integer)"
    ]
    assert changes(app(str), app(int, tries=1)) == []  # it is no header any more


def test_a_message_takes_every_body():
    assert changes(App(taking(bytes)), App(taking(Message))) == []
    assert changes(App(taking(Message)), App(taking(Any))) != []


@pytest.mark.parametrize(
    ("scheme", "old", "new", "text"),
    [
        ("amqp", "orders", RabbitQueue("orders"), "a queue of this name (before: the plain name)"),
        ("amqp", "orders", RabbitQueue("orders", exchange=Exchange("orders", type="fanout")), None),
        ("redis", Channel("orders"), "orders", "the plain name (before: a Channel)"),
        ("kafka", "orders", Topic("orders", start="latest"), None),
        (
            "postgres",
            *(QueueTable(table, id="id", name="orders") for table in "ab"),
            "the table 'b' (before: the table 'a')",
        ),
    ],
)
def test_another_object_under_the_same_name(scheme, old, new, text):
    found = changes(
        *(App(taking(dict, source), name="default", broker=f"{scheme}://127.0.0.1:1") for source in (old, new))
    )
    assert found == ([f"publishers to 'orders': the app now reads {text}"] if text else [])


def test_a_pattern_receives_the_names_that_it_matches():
    def app(*handlers):
        return App(*handlers, name="default", broker="kafka://127.0.0.1:1")

    every = Topic("all", pattern=r"orders\..+")
    assert changes(app(taking(int, "orders.eu")), app(taking(int, every))) == []
    assert changes(app(taking(int, "orders.eu")), app(taking(int, "orders.eu"), taking(str, every))) == [
        "publishers to 'orders.eu': payload may no longer be integer (now: string)"
    ]


def test_replies_go_the_other_way():
    silent, exact, wide = (App(taking(int, returns=kind)) for kind in (None, int, int | None))
    assert changes(silent, exact) == changes(wide, exact) == []
    assert changes(exact, wide) == ["publishers to 'orders': in the reply, payload may now be null (before: integer)"]
    assert changes(exact, silent) == ["publishers to 'orders': the app no longer replies"]


def test_another_codec():
    assert changes(App(taking(int)), App(taking(int), codec=MsgpackCodec())) == [
        "publishers to 'orders': the content type is now application/msgpack (before: application/json)"
    ]


def test_the_rows_of_debezium():
    old, new = (App(taking(Change[row], codec=DebeziumEnvelope())) for row in (struct(ID), struct(ID, ("n", int))))
    assert "publishers to 'orders': payload.after.n is now required" in changes(old, new)


def test_a_key_that_is_no_longer_bound():
    queues = (RabbitQueue("mails", exchange=Exchange("mail"), bind=keys) for keys in (["a", "b"], ["a", "c"]))
    old, new = (App(taking(int, queue), broker="amqp://127.0.0.1:1") for queue in queues)
    assert changes(old, new) == ["publishers to 'mails': the key 'b' of exchange 'mail' no longer leads there"]


# -- the command

before = App(taking(struct(ID, ("size", Literal["groß", "1e3", "😀"]))))
after = App(taking(struct(ID, ("note", str))))


@pytest.fixture
def run(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    program = typer.Typer()
    program.command()(asyncapi)
    return lambda app, *options: CliRunner().invoke(program, [f"{__name__}:{app}", *options], catch_exceptions=False)


@pytest.mark.sampled
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])  # PowerShell writes the last ones
@pytest.mark.parametrize("options", [(), ("--json",)])
def test_check(run, tmp_path, encoding, options):
    (tmp_path / "old").write_text(run("before", *options).stdout, encoding, newline="\r\n")
    same, other = run("before", "--check", "old"), run("after", "--check", "old")
    assert (same.exit_code, same.stdout) == (0, "No breaking changes since old.\n")
    assert other.exit_code == 1
    assert other.stdout == "1 breaking change since old:\n  publishers to 'orders': payload.note is now required\n"


def with_order(schema):
    return json.dumps(document_of(before) | {"components": {"schemas": {"Order": schema}}}).encode()


ITSELF = {"$ref": "#/components/schemas/Order"}
BAD_FILES = [
    (None, "No such file"),
    (b"\n", "it is empty"),
    (b"a: 1\npassword: [s3cr3t", "neither YAML nor JSON: line 2"),
    (b"\x89PNG\x00", "not text"),
    (b"a: 2026-13-45", "neither YAML nor JSON"),
    (b"[" * 5000, "neither YAML nor JSON"),
    (b"a: &a [*a]", "with its aliases it has more than"),
    (
        b"a0: &a0 [1]" + b"".join(b"\na%d: &a%d [*a%d, *a%d]" % (n + 1, n + 1, n, n) for n in range(40)),
        "2,097,152 values",
    ),
    (b"openapi: 3.0.0", "no AsyncAPI document"),
    (b"asyncapi: 2.6.0", "version '2.6.0'"),
    (b"asyncapi: 3.0.0", "missing required field `operations`"),
    (b"{asyncapi: 3.0.0, operations: {a: {action: send}}}", "'a' needs `action` and `channel`"),
    (json.dumps(document_of(before) | {"components": {}}).encode(), "leads nowhere; is the file complete?"),
    (with_order({"required": 1}), "in '#/components/schemas/Order': Expected `array`"),
    (with_order({"$ref": "other.yaml#/Order"}), "leads out of the document"),
    (with_order(ITSELF), "leads to itself"),
    (with_order({"anyOf": [ITSELF]}), "contains itself"),
]


@pytest.mark.sampled
@pytest.mark.parametrize(("content", "error"), BAD_FILES, ids=[error for _, error in BAD_FILES])
def test_a_bad_file(run, tmp_path, content, error):
    if content is not None:
        (tmp_path / "old.yaml").write_bytes(content)
    result = run("before", "--check", "old.yaml")
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr.startswith("error: old.yaml cannot be checked: ")
    assert error in result.stderr
    assert "s3cr3t" not in result.stderr


def test_a_file_without_end(run):
    assert "it is larger than 16,777,216 bytes" in run("before", "--check", "/dev/zero").stderr


def test_the_proposed_command_writes_a_file_that_can_be_checked(run, tmp_path):
    command = run("before", "--check", "old.yaml").stderr.split("`")[1]
    assert command == f"streamfw asyncapi {__name__}:before > asyncapi.yaml"
    (tmp_path / "asyncapi.yaml").write_text(run("before").stdout)
    assert run("before", "--check", "asyncapi.yaml").exit_code == 0


def noisy():
    print("starting")
    return before


def test_only_the_document_is_on_stdout(run):
    assert json.loads(run("noisy", "--json").stdout) == document_of(before)
