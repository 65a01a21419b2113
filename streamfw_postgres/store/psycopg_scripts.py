"""Runs a script on a blocking connection of psycopg from the event loop.

A change of threads costs more than a short script. psycopg's blocking and async connections differ only in how they
wait for the socket, so the event loop can do that waiting for both.
"""

from __future__ import annotations

import asyncio

import psycopg
from psycopg import generators
from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGresult
from psycopg.waiting import Ready, Wait


async def run_in_loop(connection: psycopg.Connection, script: str) -> str:
    """Send a script, and return its last status. Raises the errors of psycopg.

    The caller holds the connection's lock. After a cancellation, the connection cannot be used.
    """
    encoding = connection.info.encoding
    pgconn = connection.pgconn
    pgconn.send_query(script.encode(encoding))
    steps = generators.execute(pgconn)
    try:
        wait = next(steps)
        while True:
            wait = steps.send(await _wait_for_socket(pgconn.socket, wait))
    except StopIteration as end:
        results: list[PGresult] = end.value
    for result in results:
        if result.status == ExecStatus.FATAL_ERROR:
            raise error_from_result(result, encoding=encoding)
    return (results[-1].command_status or b"").decode()


async def _wait_for_socket(fileno: int, wait: int) -> Ready:
    """Wait until the socket can be read or written, as `wait` asks, and return which it is."""
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[Ready] = loop.create_future()

    def wake(state: Ready) -> None:
        if not ready.done():
            ready.set_result(state)

    if wait & Wait.R:
        loop.add_reader(fileno, wake, Ready.R)
    if wait & Wait.W:
        loop.add_writer(fileno, wake, Ready.W)
    try:
        return await ready
    finally:
        if wait & Wait.R:
            loop.remove_reader(fileno)
        if wait & Wait.W:
            loop.remove_writer(fileno)
