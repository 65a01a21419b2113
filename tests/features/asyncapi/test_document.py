"""The documents of apps, judged by the official parser and by real messages."""

import json
import os
import socket
import subprocess
import sys
from typing import Annotated

import jsonschema
import msgspec
import pytest
import yaml

from streamfw import App, Message, Publisher, Shared, Template, subscriber
from streamfw.asyncapi import breaking_changes, document_of
from streamfw.cli.asyncapi import asyncapi
from streamfw_postgres import Log
from tests.features.sqs.sdks import ASYNCAPI_PARSER, node_modules
from tests.helpers import eventually

from . import shop


@pytest.fixture(scope="module")
def document():
    return document_of(shop.brokers())


@pytest.fixture(scope="module")
def bodies():
    return document_of(shop.bodies())


def at(document, reference):
    for step in reference["$ref"].split("/")[1:]:
        document = document[step]
    return document


def operations(document, action, channel):
    wanted = {"$ref": f"#/channels/{channel}"}
    return [one for one in document["operations"].values() if (one["action"], one["channel"]) == (action, wanted)]


def messages(document, action, channel):
    return [at(document, one) for one in operations(document, action, channel)[0]["messages"]]


def fits(document, action, channel, body):
    schema = {"anyOf": [one["payload"] for one in messages(document, action, channel)]}
    return jsonschema.Draft7Validator(schema | {"components": document["components"]}).is_valid(body)


def schema(name):
    return {"$ref": f"#/components/schemas/{name}"}


@pytest.mark.long
@pytest.mark.tools
def test_the_official_parser_accepts_them(capsys, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    texts = {}
    for name, as_json in (("bodies", False), ("brokers", False), ("empty", True)):
        asyncapi(f"{shop.__name__}:{name}", as_json=as_json, api_version="1e3")
        texts[name] = capsys.readouterr().out
    for scheme in ("kafka", "amqp"):
        tenants = App(name="default", broker=f"{scheme}://127.0.0.1:1")

        @tenants.subscriber(Template("orders.{region}.{tenant}"))
        async def ship(order: int, tenant: str) -> None: ...

        texts[scheme] = json.dumps(document_of(tenants, "1e3"))
    wrong = document_of(App(shop.taking(int)))
    wrong["channels"]["orders"]["bindings"] = {"amqp": {"is": "nothing"}}
    done = subprocess.run(
        ["node", "-e", (ASYNCAPI_PARSER / "parse.js").read_text()],
        cwd=node_modules(ASYNCAPI_PARSER).parent,
        input=json.dumps(texts | {"wrong": json.dumps(wrong)}),
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    found = json.loads(done.stdout)
    for name, text in texts.items():
        assert found[name] == {"problems": [], "operations": list(yaml.safe_load(text)["operations"]), "version": "1e3"}
    assert "bindings.amqp" in found["wrong"]["problems"][0]


async def test_real_messages_fit_and_refused_ones_do_not(bodies):
    arrived = {}

    async def record(message: Message) -> None:
        arrived[message.name] = json.loads(message.body)

    values = {name: value for name, (_, value, _) in shop.BODIES.items()} | {"invoices": shop.Invoice(amount=1)}
    for name in values:
        subscriber(name)(record)
    app = App(record, broker="memory://")
    async with app.running():
        for name, value in values.items():
            await app.publish(name, value)
        await eventually(lambda: arrived.keys() == values.keys())
    for name, (kind, _, wrong) in shop.BODIES.items():
        with pytest.raises((msgspec.ValidationError, ValueError)):
            shop.MsgpackCodec().decoder(kind)(msgspec.msgpack.encode(wrong))
        for action in ("send", "receive"):
            assert fits(bodies, action, name, arrived[name]), (name, action)
            assert not fits(bodies, action, name, wrong), (name, action)
    assert arrived["invoices"] == {"net": 1, "gross": 2}
    for action, body, other in (("send", arrived["invoices"], {"amount": 1}), ("receive", {"amount": 1}, {"net": 1})):
        assert fits(bodies, action, "invoices", body)
        assert not fits(bodies, action, "invoices", other)


def test_each_type_is_defined_once(bodies):
    names = list(bodies["components"]["schemas"])
    assert [name for name in names if name.startswith(("Order", "Line", "Tree"))] == [
        *("Line", "Order", "Order_2", "Order_3", "Tree")
    ]
    assert list(bodies["channels"]["nested"]["messages"]) == ["Order"]


def test_servers_have_no_secret_and_no_local_path(document):
    assert document["servers"] == {
        "default": {"host": "localhost:1", "protocol": "postgres", "pathname": "/shop"},
        "events": {"host": "localhost:1,localhost:2", "protocol": "kafka-secure"},
        "file": {"host": "localhost", "protocol": "sqlite"},
        "jobs": {"host": "localhost:1", "protocol": "amqps", "pathname": "/shop"},
        "mysql": {"host": "localhost:1", "protocol": "mysql", "pathname": "/shop"},
        "socket": {"host": "localhost", "protocol": "postgres", "pathname": "/shop"},
        "the_cache": {"host": "localhost:1", "protocol": "redis", "pathname": "/2"},
    }
    assert [word for word in (shop.SECRET, "clerk", os.getcwd()) if word in json.dumps(document)] == []


def test_it_opens_no_socket_and_no_file(document, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delattr(socket, "socket")
    assert document_of(shop.brokers()) == document
    assert list(tmp_path.iterdir()) == []


def test_the_order_of_declarations_has_no_effect(document):
    assert json.dumps(document_of(shop.brokers(shop.HANDLERS[::-1]))) == json.dumps(document)


@pytest.mark.long
def test_another_process_gives_the_same_text(bodies):
    code = f"import json, streamfw.asyncapi as a, {shop.__name__} as s; print(json.dumps(a.document_of(s.bodies())))"
    root, environment = ASYNCAPI_PARSER.parents[2], os.environ | {"PYTHONHASHSEED": "7"}
    text = subprocess.check_output([sys.executable, "-c", code], cwd=root, env=environment, text=True)
    assert text == json.dumps(bodies) + "\n"


def test_a_document_is_compatible_with_itself(document, bodies):
    assert breaking_changes(document, document) == breaking_changes(bodies, bodies) == []


def test_a_subscriber(document):
    ship = document["operations"]["ship"]
    assert {key: value for key, value in ship.items() if key != "messages"} == {
        "action": "receive",
        "channel": {"$ref": "#/channels/orders"},
        "description": "Ship an order.",
        "x-streamfw-group": "shop",
        "x-streamfw-ordered-by": "key",
        "x-streamfw-dead-letter": "orders.dead",
    }
    assert at(document, ship["messages"][0]) == {
        "contentType": "application/json",
        "payload": schema("Order"),
        "headers": {
            "type": "object",
            "properties": {"tenant": {"type": "string"}, "x-tries": {"type": "integer"}},
            "required": ["tenant"],
        },
    }


def test_publishers_of_every_kind(document):
    sent = [
        one["channel"]["$ref"].rpartition("/")[2] for one in document["operations"].values() if one["action"] == "send"
    ]
    assert {name: [one["payload"] for one in messages(document, "send", name)] for name in sent} == {
        "invoices": [schema("Invoice")],
        "reports": [schema("Page_Order")],
        "events.payments": [schema("Paid"), schema("Refunded")],
        "jobs.mail": [{"type": "string"}],
        "jobs.stock": [{}],
    }
    assert [name for name in document["channels"] if name.startswith(("outbox", "schedule"))] == []


def test_replies(document):
    assert {name for name, one in document["operations"].items() if "reply" in one} == {"price", "send.jobs.stock"}
    reply = document["operations"]["price"]["reply"]
    assert reply["address"] == {"location": "$message.header#/reply-to"}
    assert at(document, reply["messages"][0]) == {
        "contentType": "application/json",
        "payload": {"type": "string", "format": "decimal"},
        "correlationId": {"location": "$message.header#/correlation-id"},
    }


def test_batches_bytes_rows_and_codecs(document):
    def received(channel):
        (message,) = messages(document, "receive", channel)
        return message["contentType"], message["payload"]

    assert received("events.lines") == ("application/msgpack", schema("Line"))
    assert operations(document, "receive", "events.lines")[0]["x-streamfw-batch"] == 50
    assert received("events.logs") == ("application/octet-stream", {"type": "string", "format": "binary"})
    assert received("order_job") == ("application/json", schema("Order"))
    assert received("shop.orders") == ("application/json", schema("Change_Order"))
    assert received("jobs.mails") == received("events.logs")  # a `Message` is not decoded
    source = operations(document, "receive", "shop.orders")[0]["x-streamfw-source"]
    assert source == {"type": "Wal", "table": "shop.orders", "operations": ["insert"]}


def test_debezium_is_described_as_it_is_sent(document):
    event = {"op": "c", "source": {"table": "orders"}, "after": {"id": 1}}
    assert fits(document, "receive", "events.cdc", event)
    assert fits(document, "receive", "events.cdc", {"schema": {}, "payload": event})
    assert not fits(document, "receive", "events.cdc", {"operation": "insert"})
    assert schema("Change_Order") in messages(document, "receive", "events.cdc")[0]["x-streamfw-decoded"]["anyOf"]


def test_bindings_of_kafka(document):
    channels = document["channels"]
    assert channels["events.lines"]["bindings"]["kafka"]["topic"] == "lines"
    assert operations(document, "receive", "events.lines")[0]["bindings"]["kafka"]["groupId"]["enum"] == ["shop"]
    assert (channels["events.logs"]["address"], channels["events.logs"]["x-streamfw-pattern"]) == (None, r"logs\..*")
    assert "bindings" not in operations(document, "receive", "events.work")[0]  # a shared reader joins no group


def test_bindings_of_amqp(document):
    def binding(channel):
        return document["channels"][channel]["bindings"]["amqp"]

    assert (binding("jobs.prices")["exchange"]["type"], binding("jobs.mail")["exchange"]["type"]) == ("fanout", "topic")
    assert document["operations"]["price"]["x-streamfw-queue"] == "prices.shop"
    assert (binding("jobs.mails")["queue"]["name"], binding("jobs.audit")["queue"]["name"]) == ("mails", "audit")
    routes = operations(document, "receive", "jobs.mails")[0]["x-streamfw-routes"]
    assert routes == [{"exchange": "mail", "key": "mail.*"}, {"exchange": "mail", "key": "post.#"}]
    assert "bindings" not in document["channels"]["jobs.stock"]


def test_an_object_as_a_handler():
    class Shipper:
        async def __call__(self, sizes: list[Annotated[int, {"unhashable": True}]]) -> None: ...

    document = document_of(App(subscriber("orders")(Shipper())))
    assert "description" not in document["operations"]["Shipper"]
    assert messages(document, "receive", "orders")[0]["payload"] == {"type": "array", "items": {"type": "integer"}}


def test_names_with_one_key_stay_apart():
    channels = document_of(App(*(shop.taking(int, name) for name in ("a b", "a/b", "注文"))))["channels"]
    assert {key: one["address"] for key, one in channels.items()} == {"a_b": "a b", "a_b_2": "a/b", "unnamed": "注文"}


def test_a_type_that_only_its_codec_knows_is_reported(caplog):
    class Record: ...

    class Avro:
        content_type = "avro/binary"

        def decoder(self, annotation):
            return bytes

        def encode(self, value):
            return b""

    @subscriber("orders")
    async def ship(order: Record, lines: Annotated[Publisher[shop.Line], "lines"]) -> None: ...

    document = document_of(App(ship, codec=Avro()))
    assert messages(document, "receive", "orders") == [{"contentType": "avro/binary", "payload": {}}]
    assert messages(document, "send", "lines") == [{"contentType": "avro/binary", "payload": schema("Line")}]
    assert "ship('orders'): the document allows any value" in caplog.text


def test_the_number_of_a_logs_partitions_is_no_selection_of_them():
    @subscriber(Shared(Log("events", partitions=4)))
    async def project(event: int) -> None: ...

    (operation,) = document_of(App(project, name="shop", broker="postgres://db/shop"))["operations"].values()
    assert operation["x-streamfw-source"] == {"type": "Log", "shared": True}
