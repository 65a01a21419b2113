"""A transactional `def` handler on a loop that, like Windows' default one, watches no descriptors for others."""

import asyncio

import psycopg

from streamfw import App, subscriber


class Loop(asyncio.SelectorEventLoop):
    def add_reader(self, *arguments):
        raise NotImplementedError

    add_writer = add_reader
    add_signal_handler = add_reader


@subscriber("orders", transactional=True)
def sell(order: int, conn: psycopg.Connection) -> None:
    conn.execute("insert into sale values (%s)", [order])


async def main() -> None:
    async with App(sell, name="shop").running() as app:
        await app.publish("orders", 7)
        await asyncio.Event().wait()


asyncio.run(main(), loop_factory=Loop)
