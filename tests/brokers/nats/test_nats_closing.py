"""A connection ends while nats-py has something to write. On a closed socket, uvloop raises `RuntimeError`."""

import asyncio
import socket
import struct

import pytest
import uvloop

from streamfw.errors import BrokerUnavailable
from streamfw_nats.private import RawClient
from streamfw_nats.wire import Wire
from tests.helpers import eventually
from tests.services.nats import USER

pytestmark = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


async def pinged_wire(server):
    wire = Wire("127.0.0.1", server.port)
    await wire.connect(user=USER, password=server.password, connect_timeout=60)
    await wire.ping(60)
    await wire._client._ps.parse(b"PING\r\n")
    assert wire._client.pending_data_size > 0
    return wire


def test_a_close_raises_nothing(own_nats, run):
    async def close():
        wire = await pinged_wire(own_nats)
        await wire.close()
        assert wire._client.is_closed

    run(close())


def test_a_broken_connection_is_noticed(own_nats, run):
    async def break_off():
        wire = await pinged_wire(own_nats)
        wire._client.abort()
        await wire._client._process_op_err(ConnectionResetError())
        assert "broke" in str(wire.broken)
        await wire.close()

    run(break_off())


class Greeting(asyncio.Protocol):
    """Greets as a NATS server does, and keeps the transport, whose `abort` resets the connection."""

    def __init__(self, transports):
        self._transports = transports

    def connection_made(self, transport):
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        transport.write(b'INFO {"server_id":"x","version":"2.10.0","max_payload":1048576,"headers":true}\r\n')
        self._transports.append(transport)


def test_a_reset_during_the_login_is_an_outage(run, monkeypatch):
    process_info = RawClient._process_info
    accepted = []

    async def process_after_the_reset(client, *arguments, **options):
        accepted[-1].abort()
        await eventually(client._transport._io_writer.transport.is_closing)
        await asyncio.sleep(0)  # closes the transport
        await process_info(client, *arguments, **options)

    async def log_in():
        server = await asyncio.get_running_loop().create_server(lambda: Greeting(accepted), "127.0.0.1", 0)
        async with server:
            wire = Wire(*server.sockets[0].getsockname())
            with pytest.raises(BrokerUnavailable, match="cannot be reached"):
                await wire.connect(connect_timeout=60)
            await wire.close()

    monkeypatch.setattr(RawClient, "_process_info", process_after_the_reset)
    run(log_in())
