"""The codec of docs/how-to/avro.md, bodies with a registry's framing, and outages of a codec."""

import io
import json
import re
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import fastavro
import msgspec
import pytest

from streamfw import App, Batch, DeadLetter, subscriber
from streamfw.message import ERROR
from tests.brokers.kafka.kafka_apps import all_committed, broker_of, fill, topic
from tests.brokers.kafka.kafka_kit import read
from tests.helpers import eventually

ID, ITEM = {"name": "id", "type": "long"}, {"name": "item", "type": "string"}
SCHEMAS = {n: {"type": "record", "name": "Order", "fields": [ID] if n == 1 else [ID, ITEM]} for n in (1, 2, 3)}


class Order(msgspec.Struct):
    id: int
    item: str = "tea"


def framed(schema_id, **record):
    fastavro.schemaless_writer(body := io.BytesIO(), SCHEMAS[schema_id], record)
    return b"\0" + schema_id.to_bytes(4) + body.getvalue()


class Registry(BaseHTTPRequestHandler):
    def do_GET(self):
        schema_id = int(self.path.removeprefix("/schemas/ids/"))
        self.send_response(503 if schema_id in self.server.away else 200 if schema_id in SCHEMAS else 404)
        self.end_headers()
        self.wfile.write(json.dumps({"schema": json.dumps(SCHEMAS.get(schema_id))}).encode())


@pytest.fixture
def registry(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with HTTPServer(("127.0.0.1", 0), Registry) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield server
        server.shutdown()


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["single", "batch", "transactional"])
async def test_the_recipe_waits_for_its_registry(kafka, registry, form):
    page = (Path(__file__).parents[3] / "docs/how-to/avro.md").read_text()
    exec(re.search(r'title="avro_codec.py"\n(.*?)```', page, re.S)[1], recipe := {})
    codec = recipe["AvroCodec"](f"http://127.0.0.1:{registry.server_port}", {Order: 3})
    name, out, registry.away = await topic(kafka, 1), await topic(kafka, 1), {1, 3}
    await fill(kafka, name, [framed(1, id=1), framed(2, id=2, item="é"), b"\0\0\0\0\x63x"], key=b"k")

    async def one(order: Order) -> None:
        await app.publish(out, order)

    async def many(orders: list[Order]) -> None:
        for order in orders:
            await one(order)

    options = {"single": {}, "batch": {"batch": Batch(10)}, "transactional": {"transactional": True}}[form]
    declare = subscriber(name, attempts=1, ordered_by="key", on_error={Exception: DeadLetter}, **options)
    app = App(declare(many if form == "batch" else one), name=name, codec=codec, brokers={"default": broker_of(kafka)})
    async with app.running():
        for n in (1, 3):
            await eventually(lambda n=n: re.search(f"codec is unavailable: .* schema {n}", str(app.health())))
            registry.away.remove(n)
        await all_committed(kafka, name, name)
        await eventually(lambda: app.health().ok)
    assert [one.value for one in await read(kafka, out)] == [framed(3, id=1, item="tea"), framed(3, id=2, item="é")]
    (letter,) = await read(kafka, f"{name}.dead")
    assert b"the registry has no schema 99" in dict(letter.headers)[ERROR]
