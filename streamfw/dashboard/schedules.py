"""The page of schedules, and a firing by hand. The page asks the stores each time."""

from __future__ import annotations

import logging
from typing import NamedTuple

from starlette.datastructures import QueryParams
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.features.scheduling.runs import last_run, time_of
from streamfw.features.scheduling.scheduler import Scheduled, fire_now
from streamfw.jobs.firings import keeper_of_firings, record_firing
from streamfw.jobs.listing import list_jobs
from streamfw.jobs.lookup import Found, look_up_run

from .asking import asking
from .brokers import BrokerWatcher
from .service import Subscriber
from .site import Site

logger = logging.getLogger("streamfw")


class Times(NamedTuple):
    """The last and the next run of a schedule, and the present time of its store. `passed`: the last regular time."""

    last: float | None
    next: float
    now: float
    passed: float


async def schedules(site: Site, request: Request) -> Response:
    """Each schedule with its last and its next run."""
    times: dict[Subscriber, Times] = {}
    errors: list[str] = []
    for broker in site.brokers:
        try:
            times |= await _times_at(site, broker)
        except HTTPException as error:  # the schedules of other brokers are still shown
            errors.append(error.detail)
    try:
        runs = await _last_runs(site, times)
    except HTTPException as error:
        runs = {}
        errors.append(error.detail)
    dead = {one.key[:2]: one.depth.waiting for one in site.queues if one.depth.dead_letters}
    return site.page(request, "schedules", times=times, runs=runs, errors=errors, dead=dead)


async def _times_at(site: Site, broker: BrokerWatcher) -> dict[Subscriber, Times]:
    # Without its queue, the app has never run, and `fired` would start the schedule.
    started = {one: schedule for one, schedule in site.service.schedules.items() if one.queue in broker.queues}
    if not started:
        return {}
    times: dict[Subscriber, Times] = {}
    async with asking(broker) as connection:
        store = ScheduleStore.of(connection)
        now = await time_of(store)
        for one, schedule in started.items():
            passed = await store.fired(one.queue.name, now)
            times[one] = Times(await last_run(store, one.queue.name), schedule.after(passed), now, passed)
    return times


async def _last_runs(site: Site, times: dict[Subscriber, Times]) -> dict[Subscriber, Found]:
    """Return the job of each schedule's last run, if it has a record. For a periodic task, that is the task."""
    runs: dict[Subscriber, Found] = {}
    if site.service.jobs is None or not times:
        return runs
    async with asking(site.job_store()) as connection:
        for one, at in times.items():
            for firing in (await list_jobs(connection, name=one.queue.name, limit=1)).jobs:
                if one.queue not in site.service.job_queues and firing.created < at.passed:
                    continue  # it was fired by hand, and the regular run after it has no record
                found = await look_up_run(connection, firing.id)
                if found is not None:
                    runs[one] = found
    return runs


async def run(site: Site, request: Request) -> Response:
    """The confirmation of a firing by hand."""
    one = _named(site, request.query_params)
    return site.page(request, "run", one=one, broker=site.broker({"broker": one.broker}))


async def fire(site: Site, request: Request, form: QueryParams) -> Response:
    """Do what `App.fire` does, on the dashboard's own connections: the app may run in another event loop."""
    one = _named(site, form)
    app = site.service.app
    assert app is not None
    broker = site.broker({"broker": one.broker})
    keeper = keeper_of_firings(app.build().components, one.name)
    if form.get("url") != broker.url:
        raise HTTPException(409, f"The confirmation named another broker than {broker.url}. Nothing was changed.")
    async with asking(broker) as connection:
        id = await fire_now(one, ScheduleStore.of(connection), is_job=keeper is not None)
    if id is None:
        raise HTTPException(409, f"{one.name} was not run: it has overlap='skip', and an earlier run is unfinished.")
    logger.info("dashboard: schedule %r on %s was fired", one.name, broker.url)
    broker.hurry()
    if keeper is None:
        return site.redirect(request, "schedules")
    await record_firing(keeper, site.job_store().visit(), one.name, id)
    return site.redirect(request, "jobs", id=id)


def _named(site: Site, values: QueryParams) -> Scheduled:
    name = values.get("name", "")
    app = site.service.app
    for one in () if app is None else app.build().schedules:
        if (one.broker, one.name) == (values.get("broker", one.broker), name):
            return one
    raise HTTPException(404, f"There is no schedule {name!r}.")
