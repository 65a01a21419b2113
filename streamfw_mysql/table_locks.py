"""Runs a step of a migration without holding up the other users of its table.

A step needs the table's metadata lock, for which it waits until all transactions on the table have ended. Meanwhile all
later statements wait behind it. MySQL's shortest ``lock_wait_timeout`` is a whole second. So another connection watches
the step, and interrupts it if it waits.
"""

import asyncio
import time
from contextlib import suppress
from typing import Final

from streamfw.brokerkit.sql.migrations import table_of
from streamfw.errors import BrokerError, BrokerUnavailable

from .database import MySqlDatabase
from .errors import error_number
from .link import Link, Result

_INTERRUPTED: Final = (1205, 1317)  # by `lock_wait_timeout`, or by the watcher
_WATCH_SECONDS: Final = 0.05
_RETRY_SECONDS: Final = 0.4
_IS_WAITING: Final = "select 1 from information_schema.processlist where id = {} and state like '%metadata lock'"
_OPEN_TRANSACTIONS: Final = """select trx_mysql_thread_id from information_schema.innodb_trx
join information_schema.processlist on id = trx_mysql_thread_id where db = database() order by trx_started limit 5"""


class TableLocked(BrokerUnavailable):
    """A migration has given up, because other transactions use its table."""


async def run_between_transactions(
    database: MySqlDatabase, link: Link, step: str, timeout: float, patience: float
) -> None:
    """Run a step for up to `timeout` seconds. Raises `TableLocked` if it gets no lock within `patience` seconds."""
    doing = f"migrating {table_of(step)}"
    # The server's limit applies if the watcher fails.
    session_id = (await link.send(["set lock_wait_timeout = 1", "select connection_id()"])).rows[0][0]
    deadline = time.monotonic() + patience
    while True:
        running = asyncio.create_task(link.run(step, doing, timeout))
        try:
            with suppress(BrokerError):
                await _interrupt_if_waiting(database, session_id, running)
            await running
            return
        except BrokerError as error:
            if error_number(error) not in _INTERRUPTED:
                raise
        finally:
            running.cancel()
        if time.monotonic() >= deadline:
            break
        await asyncio.sleep(_RETRY_SECONDS)  # let the sessions that waited behind us go first

    sessions = "this user needs the right `process` to see them"
    with suppress(BrokerError):
        sessions = ", ".join(f"session {row[0]}" for row in await database.rows(_OPEN_TRANSACTIONS)) or "none is left"
    raise TableLocked(
        f"MySQL: {doing} waits for open transactions ({sessions}). To stop transactional handlers, run `streamfw pause "
        "QUEUE`, migrate again, and run `streamfw resume QUEUE`. Let any other transaction end, or end it with `kill`"
    )


async def _interrupt_if_waiting(database: MySqlDatabase, session_id: int, running: asyncio.Task[list[Result]]) -> None:
    """Watch a step until it ends. It may wait for one interval, because an interruption discards a built index."""
    was_waiting = False
    while not (await asyncio.wait([running], timeout=_WATCH_SECONDS))[0]:
        is_waiting = bool(await database.rows(_IS_WAITING.format(session_id)))
        if was_waiting and is_waiting:
            await database.rows(f"kill query {session_id}")
        was_waiting = is_waiting
