"""Discards one message, or makes it a dead letter: the confirmation, and the change."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from starlette.datastructures import QueryParams
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from streamfw.broker import Subscription
from streamfw.contracts.administration import Discarding
from streamfw.discarding import discard, refusal
from streamfw.errors import Unsupported
from streamfw.observe.findings import sentence
from streamfw.observe.outbox_queues import outbox_wait

from .asking import ANSWER_TIME, asking
from .brokers import BrokerWatcher, Queue
from .problems import retries_of
from .service import QueueKey
from .site import AFTER_CHANGE, Site

logger = logging.getLogger("streamfw")


def can_discard(broker: BrokerWatcher, key: QueueKey) -> bool:
    """Return whether the pages offer it. The messages of an outbox are committed events, so they stay."""
    queue = broker.queues.get(key)
    if queue is None or queue.depth.dead_letters:
        return False
    return broker.place.broker.offers(Discarding) and outbox_wait(key.name) is None


async def message(site: Site, request: Request) -> Response:
    """The confirmation: the message, its broker, and what can be done with it."""
    query = request.query_params
    broker, queue = await _queue_of(site, query)
    subscription = _subscription(broker, queue.key)
    id = query.get("id", "")
    flows = [flow for one, flow in site.processes.rates.flows.items() if one.queue == queue.key]
    retry = next((one for one in retries_of(queue, flows) if one.message_id == id), None)
    async with asking(broker) as connection:
        why_not = refusal(connection, subscription, one=True)
        why_no_letter = refusal(connection, subscription, dead_letter=True)
    if why_not is not None:
        raise HTTPException(409, sentence(why_not))
    letters_at = subscription.listed_at if why_no_letter is None else None
    is_handled = letters_at not in (None, subscription.dead_letter)
    letter = {"letters_at": letters_at, "letter_is_handled": is_handled}
    return site.page(request, "message", broker=broker, key=queue.key, id=id, retry=retry, **letter)


async def discard_message(site: Site, request: Request, form: QueryParams, *, dead_letter: bool) -> Response:
    """Make the confirmed change. `force` is in the form of a retry, because a worker may hold it while it waits."""
    broker, queue = await _queue_of(site, form)
    if form.get("url") != broker.url:
        raise HTTPException(409, f"The confirmation named another broker than {broker.url}. Nothing was changed.")
    key = queue.key
    id = form.get("id", "")
    force = "force" in form
    subscription = _subscription(broker, key)
    app = site.service.app
    built = None if app is None else app.build()
    try:
        async with asking(broker) as connection:
            try:
                removed = await discard(connection, subscription, id, dead_letter=dead_letter, built=built, force=force)
            except Unsupported as error:
                raise HTTPException(409, f"{sentence(str(error))} Nothing was changed.") from None
    finally:
        broker.hurry()
    if not removed.count:
        why = "A worker has this message." if removed.claimed else "This message no longer waits."
        raise HTTPException(409, " ".join([why, *removed.notes, "Nothing was changed."]))
    verb = "made a dead letter" if dead_letter else "discarded"
    logger.info("dashboard: message %r of group %r of %r on %s was %s", id, key.group, key.name, broker.url, verb)
    await site.look(AFTER_CHANGE)
    letters_at = subscription.listed_at if dead_letter else None
    return site.page(request, "discarded", key=key, id=id, verb=verb, removed=removed, letters_at=letters_at)


async def _queue_of(site: Site, values: Mapping[str, str]) -> tuple[BrokerWatcher, Queue]:
    """Refuses the queues that the dashboard does not show, or in which it discards nothing."""
    broker = site.broker(values)
    key = site.key(values)
    broker.want()
    await broker.ready(ANSWER_TIME)
    if key not in broker.queues:
        raise HTTPException(404, f"There is no queue {key.name!r} of group {key.group!r}.")
    if not can_discard(broker, key):
        why = "It is an outbox or has dead letters, or its broker cannot do that."
        raise HTTPException(409, f"The dashboard discards no message of {key.name!r}. {why}")
    if not values.get("id"):
        raise HTTPException(400, "The id of a message is needed.")
    return broker, broker.queues[key]


def _subscription(broker: BrokerWatcher, key: QueueKey) -> Subscription:
    """Without the app's subscription, dead letters go to the usual name."""
    subscription = broker.subscription_of(key)
    if subscription in broker.place.subscriptions:
        return subscription
    return Subscription(key.name, key.group, dead_letter=f"{key.name}.dead")
