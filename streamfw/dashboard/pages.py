"""The pages. Those that refresh themselves show only the last readings, except for `jobs` and `schedules`.
The others ask once."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final, TypeAlias

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from streamfw.contracts.administration import Administration, DeadLetters, MessageHistory, Retrying
from streamfw.jobs import Ledger
from streamfw.jobs.actions import is_letter_of, read_jobs
from streamfw.jobs.requeues import reopening
from streamfw.message import Message
from streamfw.observe.error_groups import by_error
from streamfw.observe.messages import group_of
from streamfw.outbox.outbox import queue_of

from .asking import ANSWER_TIME, asking
from .brokers import Queue
from .discarding import can_discard, message
from .drawing import drawing_of
from .jobs import jobs
from .letters import MOST, browse, chosen_by, find, fingerprint, to_confirm
from .pausing import keeper_of
from .problems import problems_of, retries_of
from .rates import Flow
from .schedules import run, schedules
from .selection import selected
from .site import Site

Page: TypeAlias = Callable[[Site, Request], Awaitable[Response]]
_ROWS: Final = 50  # queues on the first screen
_MESSAGES: Final = 20
_LETTERS: Final = 50  # on a page


@asynccontextmanager
async def dead_letters(
    site: Site, values: Mapping[str, str], patience: float | None = ANSWER_TIME, requeues: bool = False
) -> AsyncIterator[DeadLetters]:
    """Yield the dead letters that a query or a form names. Refuses other queues, which must not be emptied here."""
    broker = site.broker(values)
    name = values.get("name", "")
    subscriptions = broker.place.subscriptions
    shown = name.isprintable() if site.service.app is None else any(one.name == name for one in subscriptions)
    if not any(one.dead_letter == name for one in subscriptions) and not (shown and name.endswith(".dead")):
        raise HTTPException(404, f"{name!r} is not a queue of dead letters.")
    async with asking(broker, patience) as connection, AsyncExitStack() as stack:
        records = connection
        if requeues and site.service.jobs not in (None, broker.name):
            with suppress(HTTPException):  # while the store is away, a job stays dead until it begins
                records = await stack.enter_async_context(asking(site.job_store(), patience))
        yield reopening(await Administration.of(connection).dead_letters(name), records)


async def overview(site: Site, request: Request) -> Response:
    """The problems, and the queues, the longest waiting first."""
    queues = [one for one in site.queues if not one.depth.dead_letters]
    wanted = request.query_params.get("q", "").strip()
    found = [one for one in queues if wanted.lower() in f"{one.key.name} {one.key.group}".lower()]
    troubled = {one.queue for one in problems_of(site.brokers, site.processes, site.late, time.time())}
    found.sort(key=lambda one: _urgency(one, site.late, one.key in troubled))
    rows = found if "all" in request.query_params else found[:_ROWS]
    return site.page(request, "overview", queues=queues, rows=rows, found=len(found), wanted=wanted, dead=_dead(site))


def _urgency(queue: Queue, late: float, has_problem: bool) -> tuple[float, bool]:
    """Healthy queues keep their places, so that rows do not jump under the pointer."""
    depth = queue.depth
    stopped = depth.paused or not depth.group or bool(depth.waiting and depth.consumers == 0)
    return -(depth.oldest or 0.0) if (depth.oldest or 0.0) > late else 0.0, not (stopped or has_problem)


def _dead(site: Site) -> list[Queue]:
    """Return one queue for each name with dead letters, because each of its groups has a copy of them."""
    found = sorted((one for one in site.queues if one.depth.dead_letters), key=lambda one: one.depth.waiting or 0)
    return [one for one in reversed({one.key[:2]: one for one in found}.values()) if one.depth.waiting]


async def queue(site: Site, request: Request) -> Response:
    """One queue."""
    broker = site.broker(request.query_params)
    key = site.key(request.query_params)
    if key not in broker.queues and broker.read_at is not None:
        raise HTTPException(404, f"There is no queue {key.name!r} of group {key.group!r}. It may have been removed.")
    flows = {one: flow for one, flow in site.processes.rates.flows.items() if one.queue == key}
    can = {"pause": keeper_of(site, key) is not None, "history": broker.place.broker.offers(MessageHistory)}
    can["retry"] = broker.place.broker.offers(Retrying)
    can["discard"] = can_discard(broker, key)
    found = broker.queues.get(key)
    running = [handler for flow in flows.values() for process in flow.now for handler in process.handlers]
    running.sort(key=lambda handler: -handler.seconds)
    lists = {"running": running[:_LETTERS], "retries": retries_of(found, flows.values())[:_LETTERS] if found else []}
    return site.page(request, "queue", broker=broker, key=key, queue=found, flows=flows, can=can, **lists)


async def waiting(site: Site, request: Request) -> Response:
    """The first waiting messages of a queue, unless looking at them changes them."""
    broker = site.broker(request.query_params)
    key = site.key(request.query_params)
    await broker.ready(ANSWER_TIME)
    if key not in broker.queues:
        raise HTTPException(404, f"There is no queue {key.name!r} of group {key.group!r}.")
    async with asking(broker) as connection:
        administration = Administration.of(connection)
        harmful = getattr(administration, "peek_delivers", False)  # a broker may have only the methods
        found = None if harmful else await administration.peek(broker.subscription_of(key), _MESSAGES)
    return site.page(request, "waiting", key=key, found=found, can_discard=can_discard(broker, key))


async def history(site: Site, request: Request) -> Response:
    """The finished messages of a name, by their id or key."""
    broker = site.broker(request.query_params)
    key = site.key(request.query_params)
    message_id, message_key = (request.query_params.get(name) or None for name in ("id", "key"))
    async with asking(broker) as connection:
        found = await MessageHistory.of(connection).history(key.name, message_id=message_id, key=message_key)
    return site.page(request, "history", key=key, found=found, message_id=message_id, message_key=message_key)


async def subscribers(site: Site, request: Request) -> Response:
    """Rates, failures and durations, and the processes that they come from."""
    flows = {one: Flow() for one in site.service.subscribers} | site.processes.rates.flows
    return site.page(request, "subscribers", flows=flows)


async def service(site: Site, request: Request) -> Response:
    """The drawing."""
    drawing = drawing_of(site.service, site.brokers, site.processes.rates.flows)
    counts = Counter[tuple[str, str]]()
    for one in site.queues:
        counts[one.key[:2]] += one.depth.waiting or 0
    return site.page(request, "service", drawing=drawing, keys={one.key for one in site.queues}, waiting=counts)


async def brokers(site: Site, request: Request) -> Response:
    """Each broker with its own tables, and the outbox."""
    outbox = [one for one in site.queues if one.key.name.startswith(queue_of("")) and not one.depth.dead_letters]
    return site.page(request, "brokers", outbox=outbox)


async def dead(site: Site, request: Request) -> Response:
    """The names that have dead letters."""
    return site.page(request, "dead", dead=_dead(site))


async def letters(site: Site, request: Request) -> Response:
    """The errors of the dead letters that match a search, and one page of these letters."""
    query = request.query_params
    async with dead_letters(site, query) as there:
        read, more = await browse(there)
    # In a thread, because the app may run in this event loop.
    found = await asyncio.to_thread(chosen_by, read, query)
    groups = await asyncio.to_thread(by_error, found)
    pages = max(1, math.ceil(len(found) / _LETTERS))
    wanted = query.get("page", "")[:9]
    number = min(max(1, int(wanted)), pages) if wanted.isdecimal() else 1
    values = {"groups": groups, "count": len(found), "read": len(read), "more": more, "number": number, "pages": pages}
    values |= {
        "rows": found[(number - 1) * _LETTERS :][:_LETTERS],
        "q": query.get("q") or None,
        "error": query.get("error"),
    }
    return site.page(request, "letters", broker=site.broker(query), key=site.key(query), **values)


async def letter(site: Site, request: Request) -> Response:
    """One dead letter with its headers and body: that with a fingerprint, or that of a job."""
    query = request.query_params
    record = None
    id_key = query.get("id")
    if "job" in query:
        async with asking(site.job_store()) as connection:
            id_key = await Ledger.of(connection).key_of(query["job"])
            record = next((one for one, _ in await read_jobs(connection, [id_key])), None)

    def is_wanted(one: Message) -> bool:
        if "job" in query:
            return record is not None and is_letter_of(one, record)
        return fingerprint(one) == query.get("letter")

    async with dead_letters(site, query) as there:
        found, has_more = await find(there, id_key, is_wanted)
    if found is None and has_more:
        raise HTTPException(404, f"This letter is not among the oldest {MOST:,}. Look with `streamfw dlq show --id`.")
    if found is None:
        raise HTTPException(404, "This letter is no longer there. It was requeued or purged.")
    broker = site.broker(request.query_params)
    key = site.key(request.query_params)
    return site.page(request, "letter", key=key, letter=found, history=broker.place.broker.offers(MessageHistory))


async def confirm(site: Site, request: Request) -> Response:
    """The letters that a requeue or a purge would change, and their broker."""
    query = request.query_params
    async with dead_letters(site, query) as there:
        if "all" in query:
            return site.page(request, "confirm_all", broker=site.broker(query), key=site.key(query))
        found, others = await to_confirm(there, query)
    groups, shown = await asyncio.to_thread(lambda: (by_error(found), " ".join(map(fingerprint, found))))
    values = {"found": found, "groups": groups, "shown": shown, "others": others, "purge": query.get("do") == "purge"}
    broker = site.broker(query)
    mine = {one.group for one in broker.place.subscriptions}
    foreign = Counter(group for one in found if (group := group_of(one)) and mine and group not in mine)
    return site.page(request, "confirm", broker=broker, key=site.key(query), foreign=foreign, **values)


PAGES: Final[Mapping[str, Page]] = {
    "": overview,
    **{one.__name__: one for one in (queue, waiting, history, subscribers, service, brokers)},
    **{one.__name__: one for one in (dead, letters, letter, confirm, message)},
    **{one.__name__: one for one in (jobs, selected, schedules, run)},
}
