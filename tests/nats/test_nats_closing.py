"""A connection ends while nats-py has not yet sent its answer to a ping. uvloop refuses a write to a closed socket."""

import asyncio

import pytest
import uvloop

from streamfw_nats.wire import Wire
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
