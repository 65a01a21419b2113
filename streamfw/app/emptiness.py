"""Finds the moment at which the queues of an app are empty, for ``streamfw run --until-empty``.

Theory of operation
    The broker is asked, because only its counts include the claims that are under way and the work of other processes.
    It is asked only while this process holds no message, because counting is slow. A handler may move work from a queue
    that was not read yet to one that was, so it takes two empty readings in a row.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from streamfw.broker import Connection
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.administration import Administration, QueueStatus
from streamfw.contracts.store.sql import SqlStore
from streamfw.engine.assembly.built import Built, BuiltSubscriber
from streamfw.errors import BrokerError
from streamfw.observe.depths import reader_of

logger = logging.getLogger("streamfw")
EMPTY: Final = 76  # the exit code with which a supervised worker tells its parent
_SHORTEST: Final = 0.1  # seconds between two looks
_LONGEST: Final = 2.0
_ANSWER: Final = 60.0  # seconds for one reading


def uncountable(built: Built) -> Iterator[str]:
    """Yield a sentence for each subscriber whose broker cannot tell that nothing is left."""
    for one in built.declared():
        broker = built.brokers[one.broker]
        if not (broker.offers(SqlStore) or broker.process_local):
            yield f"{one.declaration.where} is on {broker.describe()}, which is no database"
        elif one.capabilities.settlement == "positional" or one.capabilities.at_most_once:
            yield f"{one.declaration.where} reads a log or a channel, not a queue"


async def wait_until_empty(built: Built, connection: Callable[[str], Connection]) -> None:
    """Return when no message of a subscriber that is not paused is due or in work. Waits through an outage, and raises
    any other `BrokerError`."""
    trouble = Trouble(logger, "--until-empty: counting the messages")
    empty_readings = 0
    pause = _SHORTEST
    queues: list[QueueStatus] = []
    while empty_readings < 2:
        await asyncio.sleep(pause)
        busy = [one for one in built.subscribers if not one.paused and _has_work(one)]
        if busy:
            empty_readings = 0
            pause = _SHORTEST
            continue
        try:
            async with asyncio.timeout(_ANSWER):
                queues = await _read(built, [one for one in built.subscribers if not one.paused], connection)
        except (BrokerError, TimeoutError) as error:
            if isinstance(error, BrokerError) and not error.transient:
                raise
            trouble.failed(error)
            empty_readings = 0
            pause = _LONGEST
            continue
        trouble.worked()
        if any(queue.waiting or queue.in_work for queue in queues):
            empty_readings = 0
            pause = min(2 * pause, _LONGEST)
        else:
            empty_readings = empty_readings + 1
            pause = _SHORTEST
    delayed = sum(queue.delayed or 0 for queue in queues)
    paused = ", ".join(one.subscription.name for one in built.subscribers if one.paused)
    logger.info("the queues are empty (not due yet: %d; paused: %s): draining", delayed, paused or "none")


def _has_work(one: BuiltSubscriber) -> bool:
    """A message that waits for a limit may do so at its source, where it counts as delayed. Ask each subscriber
    regularly, because that wait is counted from the first question after it was stored."""
    limiter = one.pump.plan.limiter
    if one.pump.settler.busy or (limiter is not None and not limiter.are_all_back()):
        return True
    return bool(one.pump.in_flight)


async def _read(
    built: Built, subscribers: Sequence[BuiltSubscriber], connection: Callable[[str], Connection]
) -> list[QueueStatus]:
    found: list[QueueStatus] = []
    for broker in {one.broker for one in subscribers}:
        subscriptions = [one.subscription for one in subscribers if one.broker == broker]
        queues = await Administration.of(connection(broker)).queues(subscriptions)
        found += [
            queue
            for queue in queues
            if reader_of(built.brokers[broker], queue, subscriptions) is not None and not queue.paused
        ]
    return found
