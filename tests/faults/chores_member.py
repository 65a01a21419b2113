"""One of several processes with periodic work, and with work that moves from queue to queue.

``python -m tests.faults.chores_member URL LOG``. Both kinds note what they have done in the transaction that ends the
message.
"""

import sys
from collections.abc import AsyncIterator
from datetime import datetime
from pathlib import Path

from streamfw import App, every, subscriber
from streamfw_postgres import PostgresBroker, Queue, Transaction

FIRST, SECOND = "chores", "chores.checked"
LEASE = 2.0  # seconds


@every(seconds=1, missed="all", transactional=True)
async def strike(at: datetime, db: Transaction) -> None:
    """Note each second."""
    await db.execute("insert into strike (at) values ($1)", at)


@subscriber(Queue(FIRST, lease=LEASE), workers=4, transactional=True, publishes=SECOND)
async def check(number: int) -> int:
    """Pass the number on."""
    return number


@subscriber(Queue(SECOND, form="rowlock"), workers=4, transactional=True)
async def finish(number: int, db: Transaction) -> None:
    """Note the number."""
    await db.execute("insert into chore (number) values ($1)", number)


async def begin() -> AsyncIterator[None]:
    """Say that the app runs: from now on, it drains after a SIGTERM."""
    Path(sys.argv[2]).write_text("begun\n")
    yield


if __name__ == "__main__":
    broker = PostgresBroker(sys.argv[1], poll=0.2, lease=LEASE)
    App(strike, check, finish, name="default", broker=broker, drain_timeout=10.0, lifespan=begin).run()
