"""Works around a bug of asyncpg 0.31 with cancelled statements. Delete this module when that release is no longer
supported.

After a cancelled statement, the next one waits until the server has confirmed that. If that wait is cancelled too,
every later statement raises `CancelledError`. If the connection ends meanwhile, the wait never does.
"""

import asyncio
from typing import Any, Final

import asyncpg

LEAKS_CANCELLATIONS: Final = asyncpg.__version__.startswith("0.31.")
_POLL_INTERVAL: Final = 0.05  # seconds between two checks whether the connection has ended


async def wait_for_cancellation(connection: asyncpg.Connection) -> None:
    """Wait until an earlier statement is cancelled. If that fails or is cancelled, end the connection. Raises
    `asyncpg.InterfaceError` if the connection has ended."""
    internals: Any = connection
    if connection.is_closed() or not internals._protocol._is_cancelling():
        return
    waiting = asyncio.create_task(internals._protocol._wait_for_cancellation(), name="streamfw cancelling a statement")
    try:
        while not waiting.done() and not connection.is_closed():
            await asyncio.wait([waiting], timeout=_POLL_INTERVAL)
    finally:
        if not waiting.done() or waiting.cancelled() or waiting.exception() is not None:
            waiting.cancel()
            connection.terminate()
    if connection.is_closed():
        raise asyncpg.InterfaceError("connection is closed")
