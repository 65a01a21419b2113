"""Tasks with options of their own. Their decorators have none, because Django 6.0 passes none on."""

import asyncio
import os
import time
from pathlib import Path

from shop.api import task

from streamfw import every


def note(name, text):
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


def wait_for(name):
    deadline = time.monotonic() + 90
    while not Path(name).exists():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@task
def echo(*args, **kwargs):
    return [args, kwargs]


@task
def fail():
    raise KeyError("always")


@task
def fail_thrice():
    raise KeyError("always")


@task(backend="again")
def fail_once():
    raise KeyError("always")


@task
async def hang():
    await asyncio.sleep(3600)


@task
def block(until=None):
    wait_for(until) if until else time.sleep(0.1)


@task(backend="brief")
def outlast():
    time.sleep(2.2)
    return "in time"


@task
def account(pk, until=None):
    """Fails if another task of the account runs."""
    os.mkdir(f"account-{pk}")
    wait_for(until) if until else time.sleep(0.05)
    os.rmdir(f"account-{pk}")


@task(queue_name="mail")
def statement(customer):
    account.call(customer["pk"])


@task
def refresh(pk, fully=False):
    return pk


@task
def rebuild(until=None):
    note("rebuilds", "begun")
    if until:
        wait_for(until)


@task(takes_context=True)
def report(context, kind, pages=1):
    note("reports", context.task_result.id)
    return [kind, pages]


@every(seconds=1)
def forgotten():
    note("forgotten", "fired")
