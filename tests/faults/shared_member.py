"""A process of a shared group: ``python -m tests.faults.shared_member DSN LEDGER LEASE``.

It appends an `ENTRY` per handled message to its ledger. After SIGUSR1, it stores its replica's state beside that.
"""

import asyncio
import os
import signal
import struct
import sys
import time
from pathlib import Path

from streamfw import App, Message, Retry, Shared, subscriber
from streamfw.brokerkit.shared import replica, snapshots
from streamfw_postgres import Log

ENTRY = struct.Struct("dqqq")  # time, number, address, attempt
LOG = Log("jobs", partitions=2)


def main(dsn, ledger, lease):
    replica.SNAPSHOT_AFTER_BYTES = 100_000  # so that suspended members fall behind the journal
    file = os.open(ledger, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    @subscriber(Shared(LOG, lease=float(lease)), ordered_by="key", workers=16)
    async def work(number: int, message: Message) -> Retry | None:
        if number > 0 and number % 997 == 0 and message.attempt == 1:
            return Retry(0.05)
        if number % 8 == 1:
            await asyncio.sleep(0.02)
        os.write(file, ENTRY.pack(time.monotonic(), number, message.id, message.attempt))
        return None

    async def store_state():
        own = app.connection().shared_sources[0].reader.replica
        await own.submit([])
        Path(ledger).with_suffix(".state").write_bytes(snapshots.dump(own.machine))

    async def lifespan(app):
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, lambda: asyncio.create_task(store_state()))
        yield

    app = App(work, name="default", brokers={"default": dsn}, lifespan=lifespan)
    app.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
