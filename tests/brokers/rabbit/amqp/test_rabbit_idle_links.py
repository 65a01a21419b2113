"""Idle consumers over AMQP 1.0, against answers that were recorded from RabbitMQ 4.2.

The system's RabbitMQ may be too old for them. `make newest` runs them on a real server.
"""

import asyncio
import struct
from contextlib import asynccontextmanager

import pytest

from streamfw.errors import BrokerUnavailable
from streamfw_rabbit.amqp.connecting import ConnectionOptions
from streamfw_rabbit.amqp.idle_consumers import open_idle_consumers
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import AccessRefused, NotFound
from tests.helpers import eventually


def frame(body, sasl=False):
    return struct.pack(">IBBH", 8 + len(body), 2, sasl, 0) + body


def described(descriptor, count, fields):
    """Return a list in the form in which RabbitMQ writes it: short if that fits."""
    if len(fields) < 255:
        return bytes((0, 0x53, descriptor, 0xC0, 1 + len(fields), count)) + fields
    return struct.pack(">BBBBII", 0, 0x53, descriptor, 0xD0, 4 + len(fields), count) + fields


def error(condition, text):
    length = b"\xa1%c" % len(text) if len(text) < 256 else struct.pack(">BI", 0xB1, len(text))
    return described(0x1D, 3, b"\xa3%c%b%b%b@" % (len(condition), condition, length, text))


def detach(reason):
    return frame(described(0x16, 3, b"CA" + reason))


SASL, AMQP = b"AMQP\3\1\0\0", b"AMQP\0\1\0\0"
MECHANISMS = SASL + frame(b"\0S@\xc0\x0e\x01\xe0\x0b\x01\xb3\0\0\0\x05PLAIN", sasl=True)
ADMITTED, NOT_ADMITTED = frame(b"\0SD\xc0\x04\x02P\0@", sasl=True), frame(b"\0SD\xc0\x04\x02P\x01@", sasl=True)
OPEN = frame(described(0x10, 5, b"\xa1\x04node@p\0\x02\0\0`\0?p\0\0u0"))  # without the server's properties
BEGIN = frame(b"\0S\x11\xc0\x14\x08`\0\0Cp\0\0\x01\x90p\xff\xff\xff\xffR\xff@@@")
SOURCE = described(0x28, 1, b"\xa1\r/queues/a%2Fb")  # without its outcomes
ATTACHED = frame(described(0x12, 14, b"\xa1\x10streamfw-keeps-1CBP\0@" + SOURCE + b"@@@C@@@@"))
NOT_ATTACHED = frame(b"\0S\x12\xc0,\x0e\xa1\x10streamfw-keeps-1CB@@@\0S)\xc0\x08\x07@@@@@@@@@C@@@@")
DELETED = frame(b'\0S\x16\xc0"\x03CA\0S\x1d\xc0\x1a\x03\xa3\x15amqp:resource-deleted@@')
HEARTBEAT = frame(b"")
CONNECTED = [MECHANISMS, ADMITTED, AMQP, OPEN, BEGIN]
LONG_TEXT = f"no queue '{'ä' * 127}' in vhost 'shop'"


class Replay:
    """Gives the next answer to each header or frame, except to heartbeats. It hangs up when it has none."""

    def __init__(self, answers):
        self.answers, self.heard, self.ended = list(answers), [], asyncio.Event()

    async def serve(self, reader, writer):
        self.writer = writer
        try:
            while True:
                head = await reader.readexactly(8)
                body = head if head.startswith(b"AMQP") else await reader.readexactly(int.from_bytes(head[:4]) - 8)
                self.heard.append(body)
                if body and not self.answers:
                    return
                if body:
                    writer.write(self.answers.pop(0))
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        finally:
            writer.close()
            self.ended.set()


@asynccontextmanager
async def consumers_at(replay):
    async with await asyncio.start_server(replay.serve, "127.0.0.1", 0) as server:
        hosts = [server.sockets[0].getsockname()]
        options = ConnectionOptions(hosts=hosts, user="ann", password="sesame", vhost="shop", timeout=600)
        try:
            async with open_idle_consumers(ConnectionSupervisor(options), (4, 2)) as consumers:
                yield consumers
        finally:
            await replay.ended.wait()


async def test_a_consumer_gives_no_credit_and_notices_the_end_of_its_queue():
    replay = Replay([*CONNECTED, HEARTBEAT + ATTACHED])

    async def has_ended():
        return not await consumers.is_intact()

    async with consumers_at(replay) as consumers:
        await consumers.add("a/b")
        assert await consumers.is_intact()
        await eventually(lambda: b"" in replay.heard, message="a heartbeat")
        replay.writer.write(DELETED)
        await eventually(has_ended)
    first, login, second, opening, *rest = filter(None, replay.heard)
    assert (first, second) == (SASL, AMQP) and b"\0ann\0sesame" in login and b"vhost:shop" in opening
    assert [body[2] for body in rest[:2]] == [0x11, 0x12] and b"/queues/a%2Fb" in rest[1]
    assert 0x13 not in [body[2] for body in rest], "only a flow gives credit"


@pytest.mark.parametrize(
    ("answers", "kind", "text"),
    [
        ([MECHANISMS, NOT_ADMITTED], BrokerUnavailable, "the login over AMQP 1.0 was refused"),
        ([MECHANISMS, ADMITTED, AMQP], BrokerUnavailable, "AMQP 1.0: the connection ended"),
        (
            [*CONNECTED, NOT_ATTACHED + detach(error(b"amqp:not-found", b"no queue 'a/b' in vhost 'shop'"))],
            NotFound,
            "AMQP 1.0: amqp:not-found: no queue 'a/b' in vhost 'shop'",
        ),
        (
            [*CONNECTED, NOT_ATTACHED + detach(error(b"amqp:not-found", LONG_TEXT.encode()))],
            NotFound,
            f"AMQP 1.0: amqp:not-found: {LONG_TEXT}",
        ),
        (
            [*CONNECTED, frame(described(0x17, 1, error(b"amqp:unauthorized-access", b"read access refused")))],
            AccessRefused,
            "AMQP 1.0: amqp:unauthorized-access: read access refused",
        ),
    ],
    ids=["wrong password", "unknown vhost", "unknown queue", "long name", "no right to read"],
)
async def test_a_refusal_has_the_reason_of_the_server(answers, kind, text):
    with pytest.raises(kind) as raised:
        async with consumers_at(Replay(answers)) as consumers:
            await consumers.add("a/b")
    assert str(raised.value) == text
