"""A plugin that stores what tests send to SQS and get from the write-ahead log, as seeds.

python -m pytest -p tests.fuzz.record tests/features/sqs tests/features/debezium/test_recorded.py
tests/brokers/postgres/wal/test_emitted_messages.py
"""

import lzma
import re
from collections import defaultdict

import msgspec
import pytest
from botocore.httpsession import URLLib3Session

from streamfw_postgres.wal.stream import ReplicationStream

from .inputs import SEEDS

_requests, _streams = {}, defaultdict(bytes)


@pytest.fixture(autouse=True)
def _recording(monkeypatch):
    send, received = URLLib3Session.send, ReplicationStream.data_received

    def sending(self, request):
        head = "\n".join(f"{name.lower()}:{_text(value)}" for name, value in request.headers.items() if _is_read(name))
        if len(body := request.body or b"") < 3000:
            alike = re.sub(rb"[0-9a-f]{8,}|\d+", b"", body), _text(request.headers["X-Amz-Target"])
            _requests[alike] = head.encode() + b"\n\n" + body
        return send(self, request)

    def receiving(self, data):
        _streams[self] += data
        received(self, data)

    monkeypatch.setattr(URLLib3Session, "send", sending)
    monkeypatch.setattr(ReplicationStream, "data_received", receiving)


def _text(value):
    return value.decode() if isinstance(value, bytes) else value


def _is_read(header):
    return header.lower() in ("x-amz-target", "x-amz-date", "authorization", "x-amzn-trace-id")


def _transactions(stream):
    """Yield each message behind those that it needs."""
    at, begin, relations = 0, b"", {}
    while at + 5 <= len(stream):
        message = stream[at : (at := at + 1 + int.from_bytes(stream[at + 1 : at + 5]))]
        kind, table = message[30:31] if message[:1] + message[5:6] == b"dw" else b"", message[31:35]
        if kind == b"R":
            relations[table] = message
        elif kind == b"B":
            begin = message
        elif kind in (b"I", b"U", b"D", b"T"):
            yield message[30:], begin + relations.get(message[36:40] if kind == b"T" else table, b"") + message
        else:
            yield (message[:1], kind, len(message)), begin + message


def pytest_sessionfinish():
    changes = {alike: one for stream in _streams.values() for alike, one in _transactions(stream) if len(one) < 16_000}
    for name, found in ("sqs", _requests), ("pgoutput", changes):
        if found:
            (SEEDS / f"{name}.msgpack.xz").write_bytes(lzma.compress(msgspec.msgpack.encode(list(found.values()))))
