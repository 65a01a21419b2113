"""``streamfw peek``: shows waiting messages and leaves them where they are."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from typing import Annotated

import typer

from streamfw.broker import Connection, Subscription
from streamfw.contracts.administration import Administration, Retrying, RetryingMessage
from streamfw.discarding.stored import peek_stored
from streamfw.discarding.surroundings import Surroundings
from streamfw.engine.assembly.built import Built
from streamfw.errors import BrokerError, Unsupported
from streamfw.message import Message
from streamfw.observe.messages import task_of, time_of
from streamfw.util.printable import one_line

from .brokers import Place, built_with_store, missing_data, not_memory, on_broker, place_of, require_queue
from .messages import TaskOption, as_records, show_message
from .output import AppOption, AsJson, BrokerUrl, CommandError, reporting, say, say_json, warn

_SEARCHED = (100, 10_000)  # messages in which --task looks, first and at most


@reporting
def peek(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Where the messages wait.")],
    broker: BrokerUrl = None,
    app: AppOption = None,
    group: Annotated[
        str | None, typer.Option("--group", metavar="GROUP", help="For this group (default: the only one).")
    ] = None,
    limit: Annotated[int, typer.Option(min=1, help="How many, the oldest first.")] = 10,
    task: TaskOption = None,
    json: AsJson = False,
) -> None:
    """Show waiting messages: id, key, headers and body. They stay in their queue.

    Messages that wait for a retry come first, with their next attempt, its time, and their last error. Delayed
    messages come last, also those in the app's store.

    Before RabbitMQ 4.3, each look counts towards a quorum queue's delivery limit.
    """
    place = place_of(name, broker, app)
    not_memory(place.broker, f"{name!r} is empty on")
    built = built_with_store(broker, app)

    async def oldest(connection: Connection, limit: int) -> Sequence[Message]:
        subscription = await group_at(connection, place, name, group)
        retries: Sequence[Message] = ()
        if isinstance(connection, Retrying) and subscription.group:
            retries = await connection.retries(subscription, limit)
        waiting = await Administration.of(connection).peek(subscription, limit)
        retried = {one.message_id for one in retries}
        found = [*retries, *(one for one in waiting if one.message_id not in retried)]
        if built is not None and len(found) < limit:
            found += await _in_store(connection, subscription, built, place.broker_name)
        return found[:limit]

    async def look(connection: Connection) -> Sequence[Message]:
        if not task:
            return await oldest(connection, limit)
        calls: list[Message] = []
        for most in _SEARCHED:
            read = await oldest(connection, most)
            calls = [one for one in read if task_of(one) == task]
            if len(calls) >= limit or len(read) < most:
                return calls[:limit]
        warn(f"only the first {_SEARCHED[-1]:,} messages were searched: `streamfw jobs list --task` finds all")
        return calls

    found = on_broker(place.broker, look)
    if json:
        say_json([record | _of_retry(one) for one, record in zip(found, as_records(found), strict=True)])
        return
    for message in found:
        show_message(message, [("published", time_of(message)), *((n, str(v)) for n, v in _of_retry(message).items())])
    if not found:
        say(f"{'No such task' if task else 'Nothing'} waits at {one_line(name)}.")


async def _in_store(connection: Connection, subscription: Subscription, built: Built, broker: str) -> list[Message]:
    """Return the delayed and unique messages that wait in the app's store."""
    async with AsyncExitStack() as stack:
        around = Surroundings(connection, subscription, built, stack)
        if around.broker != broker or any(map(missing_data, built.brokers.values())):
            return []
        try:
            return await peek_stored(around)
        except BrokerError as error:
            warn(f"delayed messages in the store are not shown: {error}")
            return []


def _of_retry(message: Message) -> dict[str, str | int]:
    if not isinstance(message, RetryingMessage):
        return {}
    due = datetime.fromtimestamp(min(max(message.due, 0.0), 2.0**35), UTC)  # a pause may be longer than any date
    return {"attempt": message.attempt, "due": due.isoformat(timespec="seconds"), "error": message.error}


async def group_at(connection: Connection, place: Place, name: str, group: str | None) -> Subscription:
    """Return the subscription of `group` to `name`. None: its only group, or what waits for the first one. Raises
    `CommandError` for an unknown name, or if there are several groups."""
    known = {(one.name, one.group): one for one in place.subscriptions}
    asked = list(place.subscriptions)
    if group and (name, group) not in known and any(one.name == name and one.source is None for one in asked):
        asked.append(Subscription(name, group))  # a former group, which RabbitMQ would not list
    try:
        groups = sorted({one.group for one in await Administration.of(connection).queues(asked) if one.name == name})
    except Unsupported:
        groups = []
    if group is None:
        groups = groups if len(groups) < 2 else [one for one in groups if one]
        if len(groups) > 1:
            raise CommandError(f"{name!r} has the groups {', '.join(groups)}: choose one with --group")
        if not groups:
            await require_queue(connection, name, place.subscriptions)
        group = groups[0] if groups else ""
    elif group not in groups and groups:
        others = f"its groups are {', '.join(filter(None, groups))}" if any(groups) else "it has no group"
        raise CommandError(f"no group {group!r} reads {name!r}; {others}")
    return known.get((name, group)) or Subscription(name, group)
