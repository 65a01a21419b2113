"""Handlers whose effects could escape from their attempts. The program prints what becomes of each message."""

import asyncio
import threading

from sqlalchemy import create_engine, text

from streamfw import App, Message, current_connection, outside_transaction, subscriber
from streamfw.jobs import Jobs

engine = create_engine("postgresql+psycopg://")
jobs = Jobs("exports")
has_started = threading.Event()
may_go_on = threading.Event()


async def report(message: Message) -> None:
    print(message.key, "failed")


@subscriber("payments", transactional=True, attempts=1, on_dead_letter=report)
async def pay(case: str) -> None:
    await current_connection().execute("select 1")
    if case == "second broker":
        await app.publish("paid", "unpaid", broker="events")
    elif case == "progress":
        with outside_transaction():
            await app.publish("paid", "progress", broker="events")
    elif case == "executor":
        await asyncio.get_running_loop().run_in_executor(None, write)
    else:
        await jobs.cancel(case)
        if case == "kept":
            raise ValueError("the bank declines")


def write() -> None:
    with engine.begin() as connection:
        connection.execute(text("insert into sale default values"))


@subscriber("paid", broker="events")
async def announce(event: str) -> None:
    print(event, "arrived")


@subscriber("blocking", attempts=1, on_dead_letter=report)
def forgets_in_a_thread(case: str) -> None:
    app.publish("paid", case, broker="events")


@subscriber("plain", attempts=1, on_dead_letter=report)
async def forgets(case: str) -> None:
    if case == "in a task":
        tasks.add(asyncio.create_task(app.publish("paid", case, broker="events")))
    else:
        app.publish("paid", case, broker="events")


@subscriber("prices", ordered_by="key", workers=2, timeout=0.1, attempts=1)
async def reprice(price: int) -> None:
    if price == 1:
        storing = asyncio.create_task(asyncio.to_thread(store_slowly, price))
        await asyncio.sleep(0)
        has_started.wait()
        asyncio.get_running_loop().call_later(0.5, may_go_on.set)
        await storing
    else:
        print("price", price)


def store_slowly(price: int) -> None:
    has_started.set()
    may_go_on.wait()
    print("price", price)


tasks = set()
app = App(
    pay,
    announce,
    forgets_in_a_thread,
    forgets,
    reprice,
    name="shop",
    brokers={"events": "memory://"},
    components=[jobs],
)

if __name__ == "__main__":
    app.run()
