"""A subscriber that stops within a transaction. Earlier releases run it as a program: URL, name, changes to finish."""

import asyncio
import sys

from streamfw import App, Message, subscriber
from streamfw_postgres import PostgresBroker, Wal


async def finish(url, name, count, source=None):
    """Finish so many changes, and stop while the next one runs. Return the ids of them all."""
    ids = []
    reached = asyncio.Event()

    @subscriber(source or Wal("orders"), ordered_by="partition", workers=1)
    async def handle(message: Message) -> None:
        ids.append(message.message_id)
        if len(ids) > count:
            reached.set()
            await asyncio.Event().wait()

    app = App(handle, name=name, broker=PostgresBroker(url, auto_migrate=True), drain_timeout=0.1)
    async with app.running():
        await reached.wait()
    return ids


if __name__ == "__main__":
    print(*asyncio.run(finish(sys.argv[1], sys.argv[2], int(sys.argv[3]))))
