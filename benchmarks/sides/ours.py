"""streamfw on any broker."""

import logging
import os
from collections.abc import Callable, Sequence

from streamfw import App, subscriber
from streamfw.component import Component

from .work import AT_ONCE, PREFETCH, Plan, Work


async def fill(work: Work, components: Callable[[], Sequence[Component]] = tuple) -> None:
    plan = work.plan
    logging.disable(logging.WARNING)
    async with App(subscribed(work), name="default", broker=_url(plan), components=components()).running():
        pass  # creates the group
    async with App(broker=_url(plan), components=components()).running() as app:
        for chunk in work.chunks():
            await app.publish_many(plan.name, chunk)


def _url(plan: Plan) -> str:
    """Return the URL, which on Redis accepts that the server has no persistence."""
    return f"{plan.url}?accept_data_loss=true" if plan.url.startswith("redis") else plan.url


def consume(work: Work) -> None:
    run(work.plan, subscribed(work))


def subscribed(work: Work, at_once: int = AT_ONCE) -> Callable[..., object]:
    plan = work.plan
    if plan.is_real:
        return subscriber(source(plan), group=plan.group, workers=at_once, prefetch=PREFETCH)(work.handle)
    workers = 8 if plan.url.startswith("postgres") else 1
    return subscriber(source(plan), group=plan.group, workers=workers)(work.handle)


def source(plan: Plan) -> object:
    """Return what the subscriber reads."""
    if not plan.url.startswith("amqp"):
        return plan.name
    from streamfw_rabbit import RabbitQueue

    return RabbitQueue(plan.name, prefetch=PREFETCH)


def run(plan: Plan, handler: Callable[..., object], *components: Component) -> None:
    os.environ["STREAMFW_UVLOOP"] = str(plan.loop == "uvloop").lower()
    os.environ["STREAMFW_LOG_LEVEL"] = "error"
    brokers = {"default": _url(plan)}
    if plan.store:
        brokers["db"] = plan.store
    App(handler, name="default", brokers=brokers, store="db" if plan.store else None, components=components).run()
