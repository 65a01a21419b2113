"""Handlers that leave work unfinished. The program prints what happens, in its order."""

import asyncio
import threading
from contextlib import suppress

from asgiref.sync import sync_to_async
from sqlalchemy import create_engine, text

from streamfw import App, Message, current_connection, outside_transaction, subscriber
from streamfw.errors import BrokerRefused
from streamfw.unit_of_work import after_commit

engine = create_engine("postgresql+psycopg://")
has_started = threading.Semaphore(0)
may_go_on = threading.Event()


async def report(message: Message) -> None:
    print(message.key, "timed out")


def stop_the_loop_until_the_thread_runs() -> None:
    """Keep the timeout from coming before the thread."""
    asyncio.get_running_loop().call_soon(has_started.acquire)


def audit() -> None:
    has_started.release()
    with outside_transaction(), engine.begin() as connection:
        connection.execute(text("update account set balance = balance + 1"))  # waits for the handler's lock
    with suppress(BrokerRefused), engine.begin() as connection:
        connection.execute(text("update account set balance = balance + 100"))
    print("audited")


@subscriber("payments", transactional=True, timeout=4, attempts=1, on_dead_letter=report)
async def pay(amount: int) -> None:
    await current_connection().execute("update account set balance = balance + $1", amount)
    stop_the_loop_until_the_thread_runs()
    await asyncio.to_thread(audit)


def store(price: int) -> None:
    has_started.release()
    may_go_on.wait()
    print("price", price)


@subscriber("prices", ordered_by="key", workers=2, timeout=1, attempts=1)
async def reprice(price: int) -> None:
    if price == 1:
        asyncio.get_running_loop().call_later(2, may_go_on.set)
        stop_the_loop_until_the_thread_runs()
        await sync_to_async(store, thread_sensitive=False)(price)
    else:
        print("price", price)


def announce() -> None:
    app.publish("announced", 1)


@subscriber("orders", transactional=True)
async def order(number: int) -> None:
    await after_commit(announce)


app = App(pay, reprice, order, name="shop")
