"""A process with the subscribers of one form: ``python -m tests.faults.own_member URL LOG FORM``.

Transactional handlers note their rows in the table ``effect``, and the others in LOG. FORM is a key of `SUBSCRIBERS`,
or of `POISONED`, whose row `POISON` kills the process.
"""

import asyncio
import os
import random
import signal
import sys
import time
from pathlib import Path

import msgspec

from streamfw import App, Backoff, Batch, subscriber
from streamfw_postgres import PostgresBroker, Queue, QueueTable, Transaction
from tests.faults.lines import LineFile

LEASE = 2.0  # seconds
POISON = 100


def _table(name, form, **roles):
    return QueueTable(name, id="id", form=form, key="key", **roles)


_LEASED = {"leased_until": "until", "attempts": "tries", "due": "run_at"}
_ORDERED, _IN_SQL, _BATCH = {"ordered_by": "key"}, {"transactional": True}, {"batch": Batch(5, wait=0.01)}
SUBSCRIBERS = {
    "token": [
        (_table("by_token", "lease", token="token", **_LEASED), _BATCH),
        (_table("by_token_in_sql", "lease", token="token", done="done_at", **_LEASED), _IN_SQL),
    ],
    "time": [
        (_table("by_time", "lease", leased_until="whole_seconds", done="done_at"), _ORDERED),
        (_table("by_time_in_sql", "lease", **_LEASED), _IN_SQL | _ORDERED),
    ],
    "rowlock": [
        (_table("locked", "rowlock"), {}),
        (_table("locked_then_leased", "rowlock", done="done_at", **_LEASED), {}),
        (_table("locked_in_sql", "rowlock", attempts="tries"), _IN_SQL | _BATCH),
    ],
    "advisory": [
        (_table("advised", "advisory", due="run_at"), {}),
        (_table("advised_in_sql", "advisory", done="done_at"), _IN_SQL | _ORDERED),
    ],
    "standard": [(Queue("standard", form="advisory"), _ORDERED), (Queue("standard_in_sql", form="advisory"), _IN_SQL)],
}
POISONED = {
    "poison_by_token": _table("poison_by_token", "lease", token="token", dead="dead_at", **_LEASED),
    "poison_by_time": _table("poison_by_time", "lease", dead="dead_at", **_LEASED),
}


class Step(msgspec.Struct):
    number: int


def _subscriber(source, options, log):
    async def work(steps):
        log.write("begun 0 0")
        await asyncio.sleep(random.uniform(0, 0.1))  # so that faults meet handlers at work
        if source.name in POISONED:
            if steps[0].number == POISON:
                os.kill(os.getpid(), signal.SIGKILL)
        elif random.random() < 0.02:
            raise RuntimeError("fails now and then")

    async def batch(steps: list[Step]) -> None:
        await work(steps)
        log.write(*(f"{source.name} {step.number} {time.monotonic()}" for step in steps))

    async def batch_in_sql(steps: list[Step], db: Transaction) -> None:
        numbers = [step.number for step in steps]
        await db.execute("insert into effect (name, number) select $1, unnest($2::int[])", source.name, numbers)
        await work(steps)

    async def single(step: Step) -> None:
        await batch([step])

    async def single_in_sql(step: Step, db: Transaction) -> None:
        await batch_in_sql([step], db)

    handler = ((single, single_in_sql), (batch, batch_in_sql))["batch" in options]["transactional" in options]
    return subscriber(source, **{"workers": 3, "backoff": Backoff(first=0.05, max=0.2), **options})(handler)


def main(url, path, form):
    log = LineFile(Path(path))
    chosen = SUBSCRIBERS.get(form) or [(POISONED[form], {"attempts": 3, "workers": 8})]
    broker = PostgresBroker(url, poll=0.3, lease=LEASE, pool_size=20)
    App(*(_subscriber(*one, log) for one in chosen), broker=broker, name="faults").run(wait=60)


if __name__ == "__main__":
    main(*sys.argv[1:])
