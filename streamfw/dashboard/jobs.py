"""The list of jobs, and the page of one job. They ask the store each time, also when they refresh themselves.

The list counts at most 500 jobs, or 250 of one name. It fetches the first 160 bytes of each input, and a job's page the
first 100,000. MySQL still reads each whole input inside the server. The page of a set reads the state of each member.
"""

from __future__ import annotations

from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from streamfw.jobs import JobStore
from streamfw.jobs.listing import STATES, list_jobs
from streamfw.jobs.lookup import NO_RECORD, look_up_run
from streamfw.jobs.summary import count_jobs, input_starts

from .asking import asking
from .service import QueueKey
from .site import Site

ROWS: Final = 50  # jobs on a page
_MEMBERS: Final = 1000  # of a set, that its page may read per interval


async def jobs(site: Site, request: Request) -> Response:
    """The job with the given id, or else one page of the list."""
    if id := request.query_params.get("id", ""):
        return await _job(site, request, id)
    return await _list(site, request)


async def _list(site: Site, request: Request) -> Response:
    name, wanted, before = (request.query_params.get(one, "").strip() or None for one in ("name", "state", "before"))
    state = next((one for one in STATES if one == wanted), None)
    if state != wanted:
        raise HTTPException(400, f"A job has no state {wanted!r}. The states are {', '.join(STATES)}.")
    async with asking(site.job_store()) as connection:
        try:
            found = await list_jobs(connection, name=name, state=state, before=before, limit=ROWS)
        except ValueError as error:
            raise HTTPException(400, f"{error}.") from None
        counts = await count_jobs(connection, name)
        inputs = await input_starts(connection, [job.id for job in found.jobs], found.tasks)
        store_now = await JobStore.of(connection).jobs().now()
    firings = {one.queue.name for one, schedule in site.service.schedules.items() if schedule.task_queue}
    values = {"firings": firings, "found": found, "counts": counts, "inputs": inputs, "store_now": store_now}
    return site.page(request, "jobs", name=name, state=state, before=before, **values)


async def _job(site: Site, request: Request, id: str) -> Response:
    async with asking(site.job_store()) as connection:
        found = await look_up_run(connection, id) or await look_up_run(connection, id.strip())
    if found is None:
        return site.page(request, "job", 404, id=id, found=None, why=NO_RECORD)
    if not found.is_open:
        letters = letters_of(site, found.job.name) if found.is_letter else None
        return site.page(request, "job", id=id, found=found, letters=letters)
    members = sum((found.job.members or {}).values())
    return site.page(request, "job", id=id, found=found, live=True, refresh=site.interval * (1 + members // _MEMBERS))


def letters_of(site: Site, name: str) -> QueueKey | None:
    """Return the queue with the dead letters of the jobs with this name, or None if the app knows none."""
    if site.service.app is None:
        return QueueKey(site.job_store().name, f"{name}.dead", "")
    for one in site.service.schedules:  # a firing by hand is a job, also if the regular ones are not
        letters = site.broker({"broker": one.queue.broker}).subscription_of(one.queue).listed_at
        if one.queue.name == name and letters is not None:
            return QueueKey(one.queue.broker, letters, "")
    return site.service.job_letters.get(name)
