"""What the dashboard says about the answers at the addresses of ``--process``."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
import pytest

from streamfw.app import AppHealth
from streamfw.broker import Health
from streamfw.memory import MemoryBroker
from streamfw.observe.http.reports import Report

from .kit import form_of, text_of, visiting


@asynccontextmanager
async def answering(answer):
    """Give each request these bytes, and yield the address."""

    async def serve(reader, writer):
        try:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(answer)
        except asyncio.IncompleteReadError:
            pass
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


def http(body, status=200):
    return b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body)


async def test_each_sick_worker_is_a_problem():
    reports = [
        Report(11, False, AppHealth(True, {}), []),
        Report(12, True, AppHealth(False, {}, "the password is wrong"), []),
        Report(13, True, AppHealth(False, {}, components={"relay": Health(False, "no right to write", "blocked")}), []),
    ]
    async with (
        answering(http(msgspec.json.encode(reports))) as address,
        visiting(MemoryBroker(), processes=[address]) as visitor,
    ):
        await visitor.sees(
            "/",
            f"The event loop of process 11 ({address}) is blocked",
            f"There is an error in process 12 ({address}) the password is wrong",
            f"The app does not run in process 13 ({address})",
            "Component relay is blocked no right to write",
        )


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (http(b"<h1>Not here</h1>", 404), "(status 404) is not that of"),
        (b"-ERR unknown command\r\n", "does not answer in HTTP"),
    ],
)
async def test_another_program_at_the_address(answer, text):
    async with answering(answer) as address, visiting(MemoryBroker(), processes=[address]) as visitor:
        await visitor.sees("/", address, text)


async def test_an_unknown_subscriber_is_not_paused(visitor):
    await visitor.sign_in()
    path, values = form_of(await visitor.sees("/subscribers", "Pause"), "pause")
    answer = await visitor.post(path, data=values | {"handler": "shipp"})
    assert answer.status_code == 404 and "There is no subscriber 'shipp'" in text_of(answer)
