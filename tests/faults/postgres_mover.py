"""A program that moves messages from one queue to another, in the handler's transaction. Tests kill it."""

import asyncio
import sys

from streamfw import App, subscriber
from streamfw.vocabulary.queue_table import Form
from streamfw_postgres import PostgresBroker


def main(url: str, form: Form) -> None:
    @subscriber("from", workers=4, transactional=True, publishes="to")
    async def move(number: int) -> int:
        await asyncio.sleep(0.003)  # so that a fast machine is still at work when the kill comes
        return number

    App(move, name="default", broker=PostgresBroker(url, form=form, lease=1.0, poll=0.1), drain_timeout=5.0).run()


if __name__ == "__main__":
    main(sys.argv[1], "lease" if sys.argv[2] == "lease" else "rowlock")
