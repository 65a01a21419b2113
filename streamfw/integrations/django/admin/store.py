"""Reads and changes tasks for one request of the admin.

Each request opens its own connections to the database, and closes them again. A retry can be slow in a long queue,
because no index finds a message by its id.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, NamedTuple, TypeVar

from streamfw.app.sandbox import current_sandbox
from streamfw.broker import Connection, Subscription
from streamfw.contracts.administration import Administration
from streamfw.errors import BrokerError, BrokerUnavailable
from streamfw.integrations.django.tasks.database import client
from streamfw.integrations.django.tasks.worker import GROUP
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import JobStore
from streamfw.jobs.actions import can_cancel, can_retry, cancel_jobs, read_jobs, requeue_jobs, retry_jobs_now
from streamfw.jobs.filters import tasks_of
from streamfw.jobs.kinds import JobRecord
from streamfw.util.task_names import is_task_queue
from streamfw.util.waiting import run_here, with_loop

T = TypeVar("T")
_PATIENCE: Final = 25.0  # seconds, which is less than gunicorn gives a request
LABELS: Final = {
    "waiting": "Ready",
    "running": "Running",
    "retrying": "Retrying",
    "done": "Successful",
    "dead": "Failed",
    "dropped": "Dropped",
    "cancelled": "Cancelled",
    "expired": "Expired",
}


class Changed(NamedTuple):
    """`done`: the name of each changed task, by its id. `left`: why each other task stays as it was."""

    done: dict[str, str]
    left: dict[str, str]


def queues() -> tuple[str, ...]:
    """Return the message names of the project's tasks. Raises `ConfigError`."""
    return tuple(filter(is_task_queue, client()[1].names))


def ask(work: Callable[[Connection], Coroutine[Any, Any, T]]) -> T:
    """Return the result of `work` on the database of the tasks. The connection lasts only that long, so that a web
    process keeps no thread and may fork. Raises `BrokerError` and `ConfigError`."""
    app = client()[0].app
    sandbox = current_sandbox()
    if sandbox is not None and (copy := sandbox.copy_for(app, publishes_only=False)) is not None:
        return SyncApp(copy).call(work, copy.connection())

    async def connected() -> T:
        try:
            async with asyncio.timeout(_PATIENCE), broker.connect() as connection:
                return await work(connection)
        except TimeoutError:
            raise BrokerUnavailable(f"{broker.describe()} has not answered within {_PATIENCE:g} s") from None

    broker = app.broker()
    return run_here(with_loop(connected()))


async def change(connection: Connection, rounds: Mapping[str, str], *, retry: bool) -> Changed:
    """Retry or cancel tasks. `rounds`: for each id, the round that the page has shown. So a form that is sent twice
    does not run a task again that has failed anew."""
    left = dict.fromkeys(rounds, "there is no such task")
    chosen = list[JobRecord]()
    for record, job in await read_jobs(connection, list(rounds)):
        if not is_task_queue(record.name):
            continue
        if str(record.round) != rounds[record.key]:
            left[record.key] = "it was retried meanwhile"
        elif can_retry(job, record.is_letter) if retry else can_cancel(job):
            chosen.append(record)
            del left[record.key]
        else:
            left[record.key] = f"it is {LABELS[job.state].lower()}"
    names = await tasks_of(JobStore.of(connection).jobs(), chosen)
    if retry:
        for place in {(one.name, one.is_letter) for one in chosen}:
            left |= await _retry(connection, [one for one in chosen if (one.name, one.is_letter) == place])
    else:
        left |= await cancel_jobs(connection, [one.key for one in chosen])
    return Changed({one.key: names.get(one.key, one.name) for one in chosen if one.key not in left}, left)


async def _retry(connection: Connection, records: list[JobRecord]) -> dict[str, str]:
    """Retry tasks whose messages are in the same queue."""
    first = records[0]
    keys = [one.key for one in records]
    try:
        if not first.is_letter:
            return await retry_jobs_now(connection, Subscription(first.name, first.owner or GROUP), keys)
        letters = await Administration.of(connection).dead_letters(f"{first.name}.dead")
        return await requeue_jobs(connection, letters, records)
    except BrokerError as error:
        return dict.fromkeys(keys, f"the database has failed, so look at its state: {error}")
