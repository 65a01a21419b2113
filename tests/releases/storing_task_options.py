"""Like `storing_tasks`, for tasks with a schedule or a unique key."""

import asyncio
import json

import django
from django.core.management import call_command

from streamfw.integrations.django import tasks

if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task

LONG = "ключ" * 50  # a key of this length is stored as a digest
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
