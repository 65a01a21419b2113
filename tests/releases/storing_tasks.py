"""The `tasks.py` of a Django project. A release calls `store`. Today's code calls `open_stored` with its output."""

import asyncio
import json
import sys
from datetime import UTC, datetime, timedelta

import django
from django.core.management import call_command

from streamfw import App
from streamfw.integrations.django import tasks
from streamfw.jobs.listing import list_jobs

if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task


@task
def shout(text, mark):
    if text == "failed":
        raise ValueError(text)
    return text.upper()


async def work_off(*ids):
    async with asyncio.timeout(90), tasks.app().running():
        for id in ids:
            while not (await shout.aget_result(id)).is_finished:  # noqa: ASYNC110, only the store knows
                await asyncio.sleep(0.02)


async def ids_of(name):
    async with App(broker="django://").running() as app:
        return {job.id for job in (await list_jobs(app.connection(), name=name)).jobs}


def store():
    """Two tasks have ended, one waits, and one is for later."""
    call_command("migrate", verbosity=0)
    ids = {text: shout.enqueue(text, mark="ä").id for text in ("done", "failed")}
    asyncio.run(work_off(*ids.values()))
    ids["waiting"] = shout.enqueue("waiting", mark="ä").id
    ids["later"] = shout.using(priority=7, run_after=datetime.now(UTC) + timedelta(3.5)).enqueue("later", mark="ä").id
    print(json.dumps(ids))


def open_stored():
    ids, found = json.load(sys.stdin), {}
    call_command("migrate", verbosity=0)
    asyncio.run(work_off(ids["waiting"]))
    for text, id in ids.items():
        one = shout.get_result(id)
        end = None
        if one.is_finished:
            end = one.errors[-1].exception_class_path if one.errors else one.return_value
        found[text] = [one.status, one.args, one.kwargs, len(one.errors), len(one.worker_ids), end]
    found["listed by name"] = asyncio.run(ids_of("shop.tasks.shout")) == set(ids.values())
    later = shout.get_result(ids["later"]).task
    print(json.dumps(found | {"priority and days": [later.priority, (later.run_after - datetime.now(UTC)).days]}))
