"""Connections that never complete a request."""

import asyncio
import socket

import pytest
import uvicorn
from starlette.responses import Response
from uvicorn.server import ServerState

from streamfw.features.sqs.server import _BoundedHeadProtocol

HALF = b"POST / HTTP/1.1\r\nHost: x\r\n"


@pytest.mark.parametrize(("sent", "answers"), [(b"", 0), (HALF, 0), (HALF + b"\r\n" + HALF, 1)])
async def test_they_are_closed_and_a_long_poll_is_not(sent, answers):
    async def slow(scope, receive, send):
        await asyncio.sleep(0.4)
        await Response("late")(scope, receive, send)

    protocol = _BoundedHeadProtocol(
        uvicorn.Config(slow, timeout_keep_alive=0.1, ws="none", log_config=None), ServerState(), {}
    )
    ours, theirs = socket.socketpair()
    ours.sendall(sent)
    await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, theirs)
    reader, writer = await asyncio.open_connection(sock=ours)
    assert (await reader.read()).count(b"late") == answers
    writer.close()
    await writer.wait_closed()
