"""Requests to the SQS endpoint. The head has their headers. The store accepts sends, and is away for receives."""

import asyncio
import time

import msgspec

from streamfw.errors import BrokerUnavailable
from streamfw.features.sqs import attributes, contents
from streamfw.features.sqs.contracts import Catalog, Definition, StoredQueue
from streamfw.features.sqs.endpoint import Endpoint
from streamfw.features.sqs.errors import SqsError
from streamfw.features.sqs.queues import Options, Queues
from streamfw.features.sqs.redrive import MoveTaskRunner
from streamfw_postgres.log.log_table import Appended
from streamfw_postgres.publish.encoding import encode_content

from .inputs import recorded

DOCUMENT = msgspec.json


def seeds():
    return recorded("sqs")


class AnyQueue(StoredQueue):
    def __init__(self, name, definition):
        self.name, self.definition, self.keep = name, definition, 600
        self.created = self.now = time.time()

    async def save(self, keep=None):
        self.definition = msgspec.json.decode(msgspec.json.encode(self.definition), type=Definition)
        return True

    async def append(self, messages, tokens=()):
        for message in messages:
            if error := encode_content(message, 1 << 24)[0]:
                raise error
            message.headers.raw(contents.EXTRAS_HEADER), contents.select_attributes(message.headers, {}, ["All"])
        return [Appended(message.message_id, 1) for message in messages]

    async def open(self, *_):
        raise BrokerUnavailable("away")

    async def trim(self):
        pass

    purge = delete = trim


class AnyCatalog(Catalog):
    """Has every queue, except the first one that a creation asks for."""

    def __init__(self, creating):
        self._creating, self._queues = creating, {}

    async def get(self, name):
        if self._creating:
            self._creating = False
            return None
        fifo = attributes.FIFO_DEFAULTS | {"ContentBasedDeduplication": "true"} if name.endswith(".fifo") else {}
        return self._queues.setdefault(name, AnyQueue(name, Definition(b"secret", attributes.DEFAULTS | fifo, {})))

    async def create(self, name, definition, keep, cooldown):
        self._queues[name] = AnyQueue(name, definition)

    async def names(self, *_, **__):
        return ["a", "b"]


class Strict(Endpoint):
    def _to_sqs_error(self, error):
        if not isinstance(error, SqsError | BrokerUnavailable):
            raise error
        return super()._to_sqs_error(error)


def parse(data):
    asyncio.run(_answer(*data.partition(b"\n\n")[::2]))


async def _answer(head, body):
    async def receive():
        return {"type": "http.request", "body": body}

    async def send(event):
        pass

    # The HTTP parser checks the length.
    headers = [line.partition(b":")[::2] for line in head.split(b"\n") if not line.startswith(b"content-length")]
    scope = {"method": "POST", "scheme": "http", "headers": headers, "raw_path": b"/", "query_string": b""}
    for keys in {}, {b"dummy": b"secret"}:
        queues = Queues(AnyCatalog(b"CreateQueue" in head), Options())
        await Strict(queues, MoveTaskRunner(queues), keys)(scope, receive, send)
