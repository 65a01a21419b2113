"""``streamfw purge`` and ``streamfw discard``: remove messages of a group that stays subscribed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, TypeAlias

import typer

from streamfw import discarding
from streamfw.broker import Connection, Subscription
from streamfw.contracts.administration import Administration
from streamfw.discarding.removing import outbox_refusal
from streamfw.errors import Unsupported

from .advice import completed, proposed
from .brokers import built_with_store, not_memory, on_broker, place_of
from .output import AppOption, AsJson, BrokerUrl, CommandError, confirm, counted, reporting, say, say_json
from .peek import group_at

Name: TypeAlias = Annotated[str, typer.Argument(metavar="NAME", help="Where the messages wait.")]
Group: TypeAlias = Annotated[
    str | None, typer.Option("--group", metavar="GROUP", help="The group (default: the only one).")
]
Yes: TypeAlias = Annotated[bool, typer.Option("--yes", help="Do not ask.")]


@reporting
def purge(
    name: Name,
    broker: BrokerUrl = None,
    app: AppOption = None,
    group: Group = None,
    yes: Yes = False,
    force: Annotated[
        bool, typer.Option("--force", help="Also an outbox, whose messages no group has got yet.")
    ] = False,
    json: AsJson = False,
) -> None:
    """Discard one group's waiting messages, including delayed ones and retries. The group stays subscribed.

    Messages that a process has taken stay, and other groups keep their copies. The messages' jobs are cancelled.
    """
    queue = _Queue(name, broker, app, group, force)
    queue.refuse(one=False, dead_letter=False)
    if not yes:
        waiting = on_broker(queue.broker, queue.count)
        queue.confirm("every message" if waiting is None else f"the {counted(waiting, 'message')}", json)
    subscription = queue.subscription
    built = queue.built
    removed = on_broker(queue.broker, lambda opened: discarding.purge(opened, subscription, built=built, force=force))
    if json:
        return say_json(removed)
    say(f"{counted(removed.count, 'message')} discarded{_jobs(removed, 'cancelled')}.")
    if removed.claimed:
        say(f"Workers keep {counted(removed.claimed, 'message')}. To discard those too, stop them and purge again.")
    _say_notes(removed)


@reporting
def discard(
    name: Name,
    id: Annotated[str, typer.Argument(metavar="ID", help="The message's id, as `streamfw peek` shows it.")],
    broker: BrokerUrl = None,
    app: AppOption = None,
    group: Group = None,
    dead_letter: Annotated[bool, typer.Option("--dead-letter", help="Keep it as a dead letter.")] = False,
    yes: Yes = False,
    force: Annotated[bool, typer.Option("--force", help="Also from a process that has it, or an outbox.")] = False,
    json: AsJson = False,
) -> None:
    """Discard one message of one group, or make it a dead letter. The next message with its key can then run.

    Exits with 1 if nothing was removed.
    """
    queue = _Queue(name, broker, app, group, force)
    queue.refuse(one=True, dead_letter=dead_letter)
    if not yes and not dead_letter:
        queue.confirm(f"message {id}", json)
    subscription = queue.subscription
    built = queue.built
    removed = on_broker(
        queue.broker,
        lambda opened: discarding.discard(opened, subscription, id, dead_letter=dead_letter, built=built, force=force),
    )
    if json:
        say_json(removed)
    if not removed.count:
        raise CommandError(" ".join([_why_not(queue, id, removed.claimed, force), *removed.notes]))
    if json:
        return
    if dead_letter:
        letters = subscription.listed_at or ""
        jobs = _jobs(removed, "marked as dead")
        say(f"{counted(removed.count, 'message')} moved to {subscription.dead_letter}{jobs}.")
        if letters != subscription.dead_letter:
            say(f"It is listed at {letters} after on_dead_letter has run.")
        say(f"To put it back: {proposed('dlq', 'requeue', letters, '--id', id, '--group', subscription.group)}")
    else:
        say(f"{counted(removed.count, 'message')} discarded{_jobs(removed, 'cancelled')}.")
    if removed.claimed:
        say(f"Workers keep {counted(removed.claimed, 'message')} with the same id.")
    _say_notes(removed)


def _why_not(queue: _Queue, id: str, claimed: int, force: bool) -> str:
    if not claimed:
        return f"no message {id!r} waits at {queue.subscription.name!r} for {queue.whose}."
    advice = "Stop that process first." if force else "Stop that process first, or take the message with --force."
    return f"a process has message {id!r}: it runs, or waits in that process for its turn or a short pause. {advice}"


def _jobs(removed: discarding.Removed, ended: str) -> str:
    return f", {counted(removed.jobs, 'job')} {ended}" if removed.jobs else ""


def _say_notes(removed: discarding.Removed) -> None:
    for note in removed.notes:
        say(completed(note), "yellow")


def _refuse_foreign(found: Subscription, of_app: Sequence[Subscription], app: str | None) -> None:
    """Raise `CommandError` if the app reads the name, but the only group there is another one."""
    own = sorted({one.group for one in of_app if one.name == found.name})
    if own and found.group and found.group not in own:
        raise CommandError(
            f"{app} reads {found.name!r} as group {' and '.join(map(repr, own))}, but only group {found.group!r} has a "
            "queue there: if that one is meant, name it with --group"
        )


class _Queue:
    """The queue that a command names. `built`: the app, or one without handlers if a store is configured."""

    def __init__(self, name: str, url: str | None, app: str | None, group: str | None, force: bool) -> None:
        self.built = built_with_store(url, app, whole=True)
        place = place_of(name, url, app)
        self._place = place
        self.broker = not_memory(place.broker, f"{name!r} is empty on")
        if not force and (why := outbox_refusal(name)):
            raise CommandError(why)
        self.subscription = on_broker(self.broker, lambda connection: group_at(connection, place, name, group))
        if group is None:
            _refuse_foreign(self.subscription, place.subscriptions, app)
        if self.subscription not in place.subscriptions:
            self.subscription.dead_letter = f"{name}.dead"
        self.whose = f"group {self.subscription.group!r}" if self.subscription.group else "its first group"

    def refuse(self, one: bool, dead_letter: bool) -> None:
        """Raise `CommandError` before any question, if the step is impossible."""

        async def look(connection: Connection) -> str | None:
            return discarding.refusal(connection, self.subscription, one=one, dead_letter=dead_letter)

        if why := on_broker(self.broker, look):
            raise CommandError(why)

    async def count(self, connection: Connection) -> int | None:
        """Return the number of messages that no process has, if the broker knows it."""
        admin = Administration.of(connection)
        subscription = self.subscription
        try:
            queues = await admin.queues([subscription])
        except Unsupported:
            return None
        for one in queues:
            if (one.name, one.group) == (subscription.name, subscription.group) and one.waiting is not None:
                delayed = await admin.count_delayed(subscription) if one.delayed is None else one.delayed
                return one.waiting + (delayed or 0)
        return None

    def confirm(self, what: str, json: bool) -> None:
        """Ask, and end the command unless the answer is yes."""
        if json:
            raise CommandError("--json needs --yes, because a question would be a part of the output")
        confirm(f"On {self.broker.describe()}: Discard {what} at {self.subscription.name} for {self.whose}?")
