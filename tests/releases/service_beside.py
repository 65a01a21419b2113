"""A shop that runs on a supported release and on today's code. The environment has its name and its brokers.

As a program, it is a worker that also publishes all the time. It answers each command on its input with a line, and
stops at the end of the input. It writes each call of a handler into ``calls.jsonl``, and each effect into the ledger.
With a number in place of the argument ``work``, it only reads that many jobs.
"""

import asyncio
import json
import os
import sys
import time
from datetime import datetime
from pathlib import Path
from typing import Annotated

import asyncpg
import msgspec

from streamfw import App, Backoff, DeadLetter, Message, Publisher, __version__, every, subscriber
from streamfw.inbox import Inbox
from streamfw.jobs import Jobs
from streamfw_postgres import Transaction

NAME = os.environ["STREAMFW_NAME"]
BACKOFF = Backoff(first=1, factor=1, jitter=False)  # RabbitMQ stores no shorter delay
DELAY = 2
BOOKING = ["pay", "confirm", "transfer", "refund", "export"]
KEYS = [f"key-{number}" for number in range(8)]


class Order(msgspec.Struct):
    """An order cannot succeed until the file `gate` exists. The padding is large enough for Postgres to compress it."""

    number: int
    gate: str = "."
    padding: str = "tea " * 2000

    @property
    def is_held(self):
        return not Path(self.gate).exists()


def append(file_name, line):
    with open(file_name, "a") as file:
        file.write(f"{line}\n")


def attempt(kind, order, message):
    """Record the call, and fail if the order is held."""
    call = {"kind": kind, "number": order.number, "attempt": message.attempt, "by": __version__, "at": time.time()}
    call["failed"] = order.is_held
    append("calls.jsonl", json.dumps(call))
    if call["failed"]:
        raise ConnectionError("not yet")


async def book(kind, order, message, db):
    """Write the effect, which a failure must roll back."""
    await db.execute("insert into ledger values ($1, $2, $3, $4)", kind, order.number, message.key, __version__)
    attempt(kind, order, message)


@subscriber(f"{NAME}.payments", transactional=True, middleware=[Inbox()], backoff=BACKOFF)
async def pay(
    order: Order, message: Message, db: Transaction, receipts: Annotated[Publisher[Order], f"{NAME}.receipts"]
) -> None:
    await receipts.publish(order)
    await book("payments", order, message, db)


@subscriber(f"{NAME}.receipts", transactional=True)
async def confirm(order: Order, message: Message, db: Transaction) -> None:
    await book("receipts", order, message, db)


@subscriber(f"{NAME}.transfers", transactional=True, ordered_by="key", workers=2, backoff=BACKOFF)
async def transfer(order: Order, message: Message, db: Transaction) -> None:
    await book("transfers", order, message, db)


@subscriber(f"{NAME}.refunds", transactional=True)
async def refund(order: Order, message: Message, db: Transaction) -> None:
    if order.is_held:
        raise DeadLetter("not yet")
    await book("refunds", order, message, db)


@subscriber(f"{NAME}.mails", middleware=[Inbox()], backoff=BACKOFF)
async def mail(order: Order, message: Message) -> None:
    attempt("mails", order, message)


@subscriber(f"{NAME}.exports", transactional=True, backoff=BACKOFF)
async def export(order: Order, message: Message, db: Transaction) -> Order:
    await book("exports", order, message, db)
    return order


@every(seconds=1, missed="all", transactional=True)
async def tick(at: datetime, db: Transaction) -> None:
    await db.execute("insert into firing values ($1, $2)", at, __version__)


async def record_copies(message, call_next):
    """Record that a copy has arrived, whether or not an inbox has skipped it."""
    result = await call_next(message)
    if "copy" in message.headers:
        append("copies.txt", message.headers["copy"])
    return result


jobs = Jobs(f"{NAME}.exports")
app = App(pay, confirm, transfer, refund, mail, export, tick, components=[jobs], middleware=[record_copies])


async def place(db, gate=".", key=None, delay=0):
    """Publish an order to each queue, in one transaction. The lock makes the numbers follow the commits."""
    async with db.transaction():
        await db.execute("lock table placed in exclusive mode")
        number = await db.fetchval("select count(*) from placed")
        await db.execute(
            "insert into placed values ($1, $2, $3, $4, $5)", number, __version__, gate, delay, time.time()
        )
        order = Order(number, gate)
        await app.publish(f"{NAME}.transfers", order, key=key or KEYS[number % len(KEYS)], using=db)
        for kind in ("payments", "refunds", "mails", "exports"):
            await app.publish(f"{NAME}.{kind}", order, message_id=f"{kind}-{number}", delay=delay, using=db)


async def publish_orders(db, is_quiet):
    """Publish only while the workers keep up, so that a slow machine gets no backlog."""
    backlog = "select (select count(*) from placed) - (select count(*) from ledger where kind = 'receipts')"
    while not is_quiet.is_set():
        if await db.fetchval(backlog) < 10:
            await place(db)
        await asyncio.sleep(0.25)


async def hold(db, gate):
    """Publish what becomes retries, a dead letter, and a key whose later messages wait."""
    await place(db, gate, key=gate)
    await place(db, key=gate)


async def repeat(db, label):
    """Publish copies of what has succeeded, past the outbox, and return their labels."""
    labels = []
    for row in await db.fetch("select number from ledger where kind = 'payments'"):
        for kind in ("payments", "mails"):
            id = f"{kind}-{row['number']}"
            labels.append(f"{label} {id}")
            await app.publish(f"{NAME}.{kind}", Order(row["number"]), message_id=id, headers={"copy": labels[-1]})
    return labels


async def read_jobs(db, count):
    """Return the state of each order's job, and whether its result is that order."""
    found = []
    for row in await db.fetch("select number, gate from placed where number < $1 order by number", count):
        result = await jobs.result(f"exports-{row['number']}", Order, timeout=60)
        job = await jobs.get(f"exports-{row['number']}")
        found.append([job.state, job.attempt, result == Order(row["number"], row["gate"])])
    return found


async def obey(db, is_quiet, traffic):
    while line := await asyncio.to_thread(sys.stdin.readline):
        match line.split():
            case ["hold", gate]:
                answer = await hold(db, gate)
            case ["repeat", label]:
                answer = await repeat(db, label)
            case ["pause"]:
                answer = await asyncio.gather(*map(app.pause, BOOKING))
            case ["resume"]:
                answer = await asyncio.gather(*map(app.resume, BOOKING))
            case ["quiet"]:
                is_quiet.set()
                answer = await traffic
        print(json.dumps(answer), flush=True)


async def work(db):
    is_quiet = asyncio.Event()
    own = await asyncpg.connect(os.environ["LEDGER_URL"])
    async with app.running(), asyncio.TaskGroup() as tasks:
        traffic = tasks.create_task(publish_orders(own, is_quiet))
        print(json.dumps(__version__), flush=True)
        await obey(db, is_quiet, traffic)
        is_quiet.set()
    await own.close()
    # This process sends these no more, so they wait in the store.
    await place(db)
    await place(db, key="delayed", delay=DELAY)


async def main(command):
    db = await asyncpg.connect(os.environ["LEDGER_URL"])
    if command == "work":
        await work(db)
    else:
        async with app.running(subscribe=False):
            print(json.dumps(await read_jobs(db, int(command))))
    await db.close()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
