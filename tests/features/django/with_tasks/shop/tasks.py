"""The tasks of the cases. Only the first of their messages makes a worker import them."""

import asyncio
import functools
import json
import os
import signal
import sys
import time
from pathlib import Path

from django.db import connection, transaction
from django.dispatch import receiver
from shop.api import signals, task
from shop.models import Order

import streamfw.errors

ERRORS = {
    "value": ValueError("no"),
    "exit": SystemExit(3),
    "interrupt": KeyboardInterrupt(),
    "base": BaseException("bare"),
    "cancelled": asyncio.CancelledError(),
    "unavailable": streamfw.errors.Unavailable("away", name="other", message_id="1"),
    "ack": streamfw.Ack(),
    "retry": streamfw.Retry(0),
    "drop": streamfw.Drop(),
    "dead": streamfw.DeadLetter("hopeless"),
}


def wait_for(file):
    while not Path(file).exists():
        time.sleep(0.01)


@task
def echo(*args, **kwargs):
    return [args, kwargs]


@task
async def count(item):
    return await Order.objects.filter(item=item).acount()


@task
def fail(error):
    raise ERRORS[error]


@task
def give(kind):
    return {"set": {1}, "nan": float("nan"), "large": "x" * 2**20}[kind]


@task(takes_context=True)
def flaky(context, failures):
    if context.attempt <= failures:
        raise ValueError(f"attempt {context.attempt}")
    return [context.attempt, context.task_result.id, len(context.task_result.errors), context.task_result.status]


@task(takes_context=True)
def deferring(context):
    if context.attempt == 1:
        raise streamfw.Retry(0, counted=False)


@task
def needs(file):
    return Path(file).read_text()


@task
def late():
    while "its thread cannot be" not in Path("worker.log").read_text():
        time.sleep(0.01)
    return "too late"


@task
async def for_ever(file):
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.to_thread(Path(file).touch)


@task
def parent(item):
    with transaction.atomic():
        Order.objects.count()
        Order.objects.create(item=item)
        return count.enqueue(item).id


@task
def transaction_mode():
    connection.ensure_connection()
    return getattr(connection, "transaction_mode", "IMMEDIATE")


@task(takes_context=True)
def killed(context):
    if not Path("killed").exists():
        wait_for("kill")
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return context.attempt


@task(backend="immediate")
def of_another_backend():
    return "here"


def plain():
    return "plain"


assigned = task(plain)


@functools.cache
def no_task():
    Path("called").touch()


@receiver([signals.task_enqueued, signals.task_started, signals.task_finished])
def note(signal, sender, task_result, **_):
    name = next(name for name, one in vars(signals).items() if one is signal)
    error = sys.exc_info()[0]
    seen = [task_result.id, name, sender.__name__, task_result.status, error and error.__name__]
    with Path("signals").open("a") as file:
        file.write(f"{json.dumps(seen)}\n")
    if task_result.args == ["break the receiver"]:
        raise SystemExit if signal is signals.task_finished else RuntimeError("the receiver is broken")
