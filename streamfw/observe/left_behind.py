"""Finds the messages that an app has left behind in a deploy. No process reads them.

After the app or a group was renamed, they wait at one of the app's names, for a group that the app does not have. The
app's log, ``status --app`` and the dashboard all use this rule. Nothing is left behind in a log that a new group reads
from its beginning, because that group gets the messages too.

After a subscriber was removed or got another name, they wait for one of the app's groups, at a *former name*.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence, Set
from typing import Final

from streamfw.broker import Broker, Connection, Subscription
from streamfw.contracts.administration import QueueStatus, Retrying
from streamfw.contracts.broker import REPLY_PREFIX
from streamfw.util.printable import one_line
from streamfw.util.program import program

from .diagnosis import is_unread
from .outbox_queues import outbox_wait
from .promises import REPLAYS, standing_of

Command = Callable[..., str]
"""Returns the command line ``streamfw`` with these words."""
TAKEN_WITHIN: Final = 2.0
"""Seconds after which an idle consumer has taken a waiting message: twice the longest default poll."""
_UNNAMED: Final = "default"  # the group of an app without a name


def plain_command(*words: str) -> str:
    """Return the command line ``streamfw`` with these words, quoted for a shell."""
    return f"{program()} {shlex.join(words)}"


def names_at_risk(broker: Broker, subscriptions: Sequence[Subscription]) -> set[str]:
    """Return the names at which a new group misses the messages that wait for a former one."""
    return {
        one.name
        for one in subscriptions
        if outbox_wait(one.name) is None and REPLAYS not in standing_of(broker, one).exceptions
    }


def unnamed_subscriptions(names: Set[str], own: Sequence[Subscription]) -> list[Subscription]:
    """Return the subscriptions to `names` that the app had if it once had no name. RabbitMQ lists only the queues that
    it is asked for, and this former group is the only one that can be guessed."""
    plain = {one.name for one in own if one.source is None} - {one.name for one in own if one.group == _UNNAMED}
    return [Subscription(name, _UNNAMED) for name in sorted(names & plain)]


def of_other_groups(queues: Sequence[QueueStatus], names: Set[str], own: Sequence[Subscription]) -> list[QueueStatus]:
    """Return the queues at `names` that belong to none of the subscriptions `own`."""
    groups = {(one.name, one.group) for one in own}
    found = []
    for queue in queues:
        group = queue.group.partition(" (")[0]  # a broker marks a group's second queue as "shop (standard table)"
        if group and queue.name in names and groups.isdisjoint([(queue.name, group), (queue.name, queue.group)]):
            found.append(queue)
    return found


def at_former_names(
    broker: Broker, queues: Sequence[QueueStatus], groups: Set[str], declared: Sequence[Subscription]
) -> list[QueueStatus]:
    """Return the queues of an app's `groups` at names that none of its `declared` subscriptions reads."""
    return [
        queue
        for queue in queues
        if queue.group in groups
        and outbox_wait(queue.name) is None
        and not queue.name.startswith(REPLY_PREFIX)
        and not any(broker.reads_name(one, queue.name) for one in declared)
    ]


async def has_lost_its_subscriber(queue: QueueStatus, connection: Connection) -> bool:
    """Return whether a queue at a former name has messages, and no sign of a reader. Raises `BrokerError`."""
    if queue.in_work or not (queue.waiting or queue.delayed):
        return False
    return is_unread(queue) or (_seems_untaken(queue) and not await _has_held_key(queue, connection))


def _seems_untaken(queue: QueueStatus) -> bool:
    """A database knows only after minutes that a reader is gone. Messages that nobody takes show it sooner."""
    return queue.consumers is None and (queue.oldest or 0.0) >= TAKEN_WITHIN


async def _has_held_key(queue: QueueStatus, connection: Connection) -> bool:
    if not isinstance(connection, Retrying):
        return False
    return any(one.holds_key for one in await connection.retries(Subscription(queue.name, queue.group)))


async def is_left_behind(queue: QueueStatus, broker: Broker, connection: Connection) -> bool:
    """Return whether the queue of another group has messages and no reader. Raises `BrokerError`."""
    if queue.paused or queue.in_work or not (queue.waiting or queue.delayed):
        return False
    if is_unread(queue):
        return True
    if queue.in_work is None or not _seems_untaken(queue):
        return False
    can = broker.capabilities_of(Subscription(queue.name, queue.group))
    if can.settlement == "grouped" or can.attempts == "process":  # running messages count as waiting, behind locks
        return False
    return not await _has_held_key(queue, connection)


def advice_for(queue: QueueStatus, own_groups: Sequence[str], command: Command = plain_command) -> str:
    """Return how an app with `own_groups` at this name takes the messages over, in whole sentences."""
    name = one_line(queue.name)
    group = one_line(queue.group)
    if queue.group in own_groups:
        return (
            "If another program or an earlier release reads them for this group, leave them to it. "
            f"If the subscriber was renamed or removed, subscribe to {queue.name!r} again until it is empty. "
            f"If nobody needs them: `{command('forget', name, '--group', group)}`."
        )
    present = one_line(own_groups[0]) if len(own_groups) == 1 else "GROUP"
    which = "" if len(own_groups) == 1 else f", where GROUP is the one that you have replaced by {queue.group!r}"
    return (
        "If the group is another service's, that service is stopped or paused, or waits for a limit: leave them to it. "
        f"If the app or the group was renamed, take them over: set group={queue.group!r} on the subscriber, "
        f"restart the app, and run `{command('forget', name, '--group', present)}`{which}. "
        "Messages since the renaming are then handled again. "
        f"If nobody needs them: `{command('forget', name, '--group', group)}`."
    )
