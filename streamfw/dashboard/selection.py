"""Retries or cancels the jobs that were selected in the list: the confirmation, and the change.

The confirmation sends back the key and the round of each job that it has shown as affected. So a form that is sent
twice does not run a job again that has failed anew.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, nullcontext

from starlette.datastructures import QueryParams
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from streamfw.broker import Connection
from streamfw.contracts.administration import Administration
from streamfw.contracts.store.jobs import JobStore
from streamfw.errors import BrokerError
from streamfw.jobs import Job
from streamfw.jobs.actions import can_cancel, can_retry, cancel_jobs, read_jobs, requeue_jobs, retry_jobs_now
from streamfw.jobs.filters import tasks_of
from streamfw.jobs.kinds import JobRecord
from streamfw.jobs.listing import MOST
from streamfw.jobs.summary import input_starts

from .asking import asking
from .brokers import BrokerWatcher
from .jobs import letters_of
from .service import QueueKey
from .site import Site
from .watching import reason_of

logger = logging.getLogger("streamfw")


async def selected(site: Site, request: Request) -> Response:
    """The selected jobs, and which of them the action leaves out."""
    action = request.query_params.get("do")
    keys = _bounded(request.query_params.getlist("id"))
    if action not in ("retry", "cancel"):
        raise HTTPException(400, "Jobs can be retried or cancelled: choose do=retry or do=cancel.")
    store = site.job_store()
    retry = action == "retry"
    async with asking(store) as connection:
        found = await read_jobs(connection, keys)
        tasks = await tasks_of(JobStore.of(connection).jobs(), [record for record, _ in found])
        inputs = await input_starts(connection, [record.key for record, _ in found], tasks)
    left = _left_out(site, keys, found, retry)
    affected = [(record, job) for record, job in found if record.key not in left]
    shown = "\n".join(_mark(record) for record, _ in affected)
    values = {"affected": [job for _, job in affected], "left": left, "inputs": inputs, "shown": shown}
    return site.page(request, "selected", retry=retry, store=store, tasks=tasks, **values)


async def change_selected(site: Site, request: Request, form: QueryParams, *, retry: bool) -> Response:
    """Make the confirmed change."""
    store = site.job_store()
    marks = _bounded(form.get("shown", "").splitlines())
    if form.get("url") != store.url:
        raise HTTPException(409, f"The confirmation named another store than {store.url}. Nothing was changed.")
    keys = list(dict.fromkeys(mark.partition(" ")[2] for mark in marks))
    async with asking(store, patience=None) as connection:
        found = await read_jobs(connection, keys)
        left = {record.key: "it was retried meanwhile" for record, _ in found if _mark(record) not in marks}
        left |= _left_out(site, keys, found, retry)
        affected = [(record, job) for record, job in found if record.key not in left]
        if retry:
            left |= await _retry(site, connection, affected)
        else:
            left |= await cancel_jobs(connection, [record.key for record, _ in affected])
    done = [key for key in keys if key not in left]
    verb = "retried" if retry else "cancelled"
    for key in done:
        logger.info("dashboard: job %r on %s was %s", key, store.url, verb)
    return site.page(request, "selected_changed", store=store, done=done, left=left, verb=verb)


def _bounded(values: list[str]) -> list[str]:
    if len(values) > MOST:
        raise HTTPException(400, f"At most {MOST:,} jobs can be selected. Nothing was changed.")
    return values


def _mark(record: JobRecord) -> str:
    return f"{record.round} {record.key}"


def _left_out(site: Site, keys: Sequence[str], found: Sequence[tuple[JobRecord, Job]], retry: bool) -> dict[str, str]:
    """Return why the action does not apply, for each such job."""
    left = dict.fromkeys(keys, "there is no such job")
    for record, job in found:
        if not (can_retry(job, record.is_letter) if retry else can_cancel(job)):
            left[record.key] = f"it is {job.state}"
        elif retry and _place_of(site, record) is None:
            left[record.key] = f"this app does not handle {record.name!r}, or keeps no dead letters of it"
        else:
            del left[record.key]
    return left


def _place_of(site: Site, record: JobRecord) -> QueueKey | None:
    """Return the queue that has the dead letter of a job, or its retry."""
    if record.is_letter:
        return letters_of(site, record.name)
    queues = [one.queue for one in site.service.subscribers]
    if site.service.app is None:
        queues = [QueueKey(site.job_store().name, record.name, record.owner)]
    return next((one for one in queues if (one.name, one.group) == (record.name, record.owner or one.group)), None)


async def _retry(site: Site, store: Connection, jobs: Sequence[tuple[JobRecord, Job]]) -> dict[str, str]:
    """A broker that fails does not keep the jobs on the others from their retry."""

    def visit(broker: BrokerWatcher) -> AbstractAsyncContextManager[Connection]:
        return nullcontext(store) if broker is site.job_store() else asking(broker)

    by_place = defaultdict[tuple[QueueKey, bool], list[JobRecord]](list)
    for record, _ in jobs:
        if (place := _place_of(site, record)) is not None:
            by_place[place, record.is_letter].append(record)
    left: dict[str, str] = {}
    for (place, are_letters), records in by_place.items():
        broker = site.broker({"broker": place.broker})
        keys = [one.key for one in records]
        try:
            async with visit(broker) as connection:
                if are_letters:
                    letters = await Administration.of(connection).dead_letters(place.name)
                    left |= await requeue_jobs(store, letters, records)
                else:
                    left |= await retry_jobs_now(connection, broker.subscription_of(place), keys)
        except (BrokerError, HTTPException) as error:
            reason = error.detail if isinstance(error, HTTPException) else reason_of(error)
            left |= dict.fromkeys(keys, f"the broker has failed, so look at its state: {reason}")
        broker.hurry()
    return left
