"""A process of the MySQL suite: ``python -m tests.faults.mysql_member URL LEDGER``.

The service runs in a child. SIGUSR1 kills that with SIGKILL and forks the next, which saves the imports.
The ledger has a line for each run of a plain handler. The file beside it, ``.kills``, has a line for each kill.
"""

import os
import signal
import sys
import threading
import time
from pathlib import Path

import msgspec

from streamfw import App, Backoff, subscriber
from streamfw_mysql import MySqlBroker, QueueTable, Transaction
from tests.faults.lines import LineFile

PLAIN = ("lease", "rowlock", "own_lease", "own_rowlock")
TRANSACTIONAL = tuple(f"{name}_once" for name in PLAIN)
LEASE = 4.0  # seconds


class Job(msgspec.Struct):
    number: int


def service(url, ledger):
    options = {"lease": LEASE, "poll": 0.1, "command_timeout": 30, "connect_timeout": 30, "pool_size": 20}
    options |= {} if os.environ.get("TEST_MYSQL_PROGRAM") else {"ssl_mode": "disabled"}  # MySQL needs TLS to log in
    brokers = {"default": MySqlBroker(url, **options), "locks": MySqlBroker(url, form="rowlock", **options)}

    def subscribe(name):
        async def plain(job: Job) -> None:
            ledger.write(f"{name} {job.number} {os.getpid()} {time.monotonic()}")

        async def once(job: Job, db: Transaction) -> None:
            async with db.cursor() as cursor:
                await cursor.execute("insert into effect values (%s, %s)", (name, job.number))

        leased_until = "until" if "lease" in name else None
        source = QueueTable(name, id="number", leased_until=leased_until) if name.startswith("own") else name
        return subscriber(
            source,
            broker="locks" if name.startswith("rowlock") else "default",
            workers=2,
            transactional=name in TRANSACTIONAL,
            backoff=Backoff(first=0.05, max=0.2),
            attempts=None if name.startswith("own") else 1000,
        )(once if name in TRANSACTIONAL else plain)

    return App(*map(subscribe, PLAIN + TRANSACTIONAL), name="default", brokers=brokers, watchdog=None)


def main(url, path):
    ledger, kills = LineFile(path), LineFile(path.with_suffix(".kills"))
    signals = {signal.SIGUSR1, signal.SIGTERM, signal.SIGCHLD}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    app, (lifeline, held) = service(url, ledger), os.pipe()
    app.build()
    while True:
        if (child := os.fork()) == 0:
            os.close(held)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)
            threading.Thread(target=lambda: os.read(lifeline, 1) or os._exit(1), daemon=True).start()
            return app.run(wait=60)
        while (number := signal.sigwait(signals)) == signal.SIGCHLD:
            if os.waitpid(child, os.WNOHANG)[0]:
                sys.exit("the service has ended by itself")
        kills.write(f"{child} {time.monotonic()}")
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        if number == signal.SIGTERM:
            return None


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
