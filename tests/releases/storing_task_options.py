"""Like `storing_tasks`, for tasks with a schedule, a unique key or a lock."""

import asyncio
import json
from pathlib import Path

import django
from django.core.management import call_command

from streamfw.integrations.django import tasks

if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task

LONG = "ключ" * 50  # a key of this length is stored as a digest
HELD = Path("held")
ran = []


async def until(condition):
    async with asyncio.timeout(90):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def work_until(condition):
    async with tasks.app().running():
        await until(condition)


@task
def unique(text):
    ran.append(text)


@task
async def locked(customer, holds):
    if holds:
        await asyncio.to_thread(HELD.touch)
        await until(lambda: not HELD.exists())
    ran.append(await asyncio.to_thread(HELD.exists))


def enqueue_unique():
    print(json.dumps([unique.enqueue(text).id for text in ("ä", LONG)]))


def store():
    """The schedules have begun, and two unique tasks wait."""
    call_command("migrate", verbosity=0)
    asyncio.run(work_until(lambda: True))
    enqueue_unique()


def open_stored():
    call_command("migrate", verbosity=0)
    enqueue_unique()
    asyncio.run(work_until(lambda: set(ran) == {"ä", LONG, "cron", "every"}))


def hold_lock():
    call_command("migrate", verbosity=0)
    locked.enqueue(LONG, holds=True)
    asyncio.run(work_until(lambda: ran))


def wait_for_lock():
    """Print whether a task with the same key has run while the lock was held."""

    async def work():
        async with tasks.app().running() as app:
            await until(lambda: ran or any(queue.diagnosis.state == "limited" for queue in app.snapshot().subscribers))
            await asyncio.to_thread(HELD.unlink)
            await until(lambda: ran)

    call_command("migrate", verbosity=0)
    locked.using(queue_name="other").enqueue(LONG, holds=False)
    asyncio.run(work())
    print(json.dumps(ran))
