"""A member of an ordered subscription on Postgres: ``python -m tests.faults.order_member URL LOG``.

It notes each message in a table, in the transaction that ends the message. Some handlers fail at first.
"""

import asyncio
import random
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from streamfw import App, Backoff, subscriber
from streamfw_postgres import PostgresBroker, Queue, Transaction

QUEUE = "steps"
LEASE = 2.0  # seconds


class Step(msgspec.Struct):
    """A step of a key."""

    key: str
    number: int


@subscriber(
    Queue(QUEUE, lease=LEASE), workers=8, ordered_by="key", transactional=True, backoff=Backoff(first=0.05, max=0.2)
)
async def note(step: Step, db: Transaction) -> None:
    """Note the message after a moment, so that a later one of its key could overtake it."""
    await asyncio.sleep(random.uniform(0, 0.004))
    if random.random() < 0.02:
        raise RuntimeError("fails now and then")
    await db.execute("insert into step (key, number) values ($1, $2)", step.key, step.number)


async def begin() -> AsyncIterator[None]:
    """Say that the app runs: from now on, it drains after a SIGTERM."""
    Path(sys.argv[2]).write_text("begun\n")
    yield


if __name__ == "__main__":
    App(note, name="default", broker=PostgresBroker(sys.argv[1], poll=0.2), drain_timeout=10.0, lifespan=begin).run()
