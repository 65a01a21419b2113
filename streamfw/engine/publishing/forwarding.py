"""Sends messages that were encoded earlier, such as those of an outbox. They bypass the publish middleware."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TypeAlias

from streamfw.contracts.broadcasts import BROADCAST_PREFIX, PREFIX
from streamfw.errors import BrokerError, OutcomeUnknown, PublishError, Unavailable
from streamfw.jobs.sending import Sender
from streamfw.message import DUE, JOB, Outgoing, Placed, with_due

from .broadcasting import PublishedBroadcasts
from .destination import Destination
from .targets import AwaitedConnection, Targets
from .unheard import judged

EndDiscarded: TypeAlias = Callable[[Outgoing, Placed], Awaitable[None]]
"""Cancels the job whose unique message the broker has discarded when a message was forwarded.

See `Sender.forwarded`.
"""


class Forwarder:
    """Forwards messages to one broker. It never waits for a broker that is away.

    When the broker discards a unique message in favour of another, the job of the discarded message must end. `jobs`
    ends the jobs of this app, and `foreign_jobs` ends those of other apps that share the outbox. `count` is called
    with the answers of the broker.
    """

    def __init__(
        self,
        destination: Destination,
        targets: Targets,
        count: Callable[[Sequence[PublishError | None]], None],
        jobs: Sender | None,
        foreign_jobs: EndDiscarded | None,
        broadcasts: PublishedBroadcasts,
    ) -> None:
        self._destination = destination
        self._target = AwaitedConnection(partial(targets.connected, wait=False))
        self._count = count
        self._broadcasts = broadcasts
        self._jobs = jobs
        self._foreign_jobs = foreign_jobs

    async def forward(self, messages: Sequence[Outgoing], ordered: bool) -> list[PublishError | None]:
        """See `App.forward`."""
        self._adapt_to_broker(messages)
        if not ordered:
            answers = await self._send(messages)
            self._count(answers)
            return answers

        tried: dict[int, PublishError | None] = {}
        failed_keys: set[str] = set()
        for indices in _rounds(messages):
            sent = [index for index in indices if messages[index].key not in failed_keys]
            answers = await self._send([messages[index] for index in sent])
            for index, error in zip(sent, answers, strict=True):
                tried[index] = error
                if error is not None and (key := messages[index].key) is not None:
                    failed_keys.add(key)
        self._count(list(tried.values()))  # messages that were held back say nothing about the broker
        return [tried[index] if index in tried else _held_back(message) for index, message in enumerate(messages)]

    def _adapt_to_broker(self, messages: Sequence[Outgoing]) -> None:
        for message in messages:
            if message.name[PREFIX] == BROADCAST_PREFIX:
                self._broadcasts.mark(message, {})
            if self._destination.strict_names:
                message.kept = False
            if not self._destination.has_unique:
                message.unique = None
            if message.delay and DUE not in message.headers:
                message.headers = with_due(message.headers, message.delay)

    async def _send(self, messages: Sequence[Outgoing]) -> list[PublishError | None]:
        """Publish messages in one call, and return the final answer for each."""
        if not messages:
            return []
        answers: list[PublishError | None] = [None] * len(messages)
        told = await self._target.publish(list(messages))  # an empty answer means that all messages were accepted
        for index, (message, error) in enumerate(zip(messages, told, strict=False)):
            answers[index] = error and judged(message, error)
        for index, message in enumerate(messages):
            if message.unique is not None and answers[index] is None:
                answers[index] = await self._end_discarded(message)
        return answers

    async def _end_discarded(self, message: Outgoing) -> PublishError | None:
        """After a unique message was forwarded, end the job of the message that the broker has discarded, if there is
        one. Return the final answer for the forwarded message."""
        if (unique := message.unique) is None or (placed := unique.placed) is None:
            return None
        try:
            if self._jobs is not None and message.name in self._jobs.names:
                await self._jobs.forwarded(message, placed)
            elif self._foreign_jobs is not None and JOB in message.headers:
                await self._foreign_jobs(message, placed)
        except BrokerError as failure:
            return OutcomeUnknown(f"its record: {failure}", name=message.name, message_id=message.message_id)
        if unique.placed is placed:
            return None
        # The broker has kept the message of a cancelled job. This message is sent again, now to replace that one.
        return (await self._target.publish([message]) or [None])[0] or await self._end_discarded(message)


def _held_back(message: Outgoing) -> Unavailable:
    why = "an earlier message of its key was not published"
    return Unavailable(why, name=message.name, message_id=message.message_id)


def _rounds(messages: Sequence[Outgoing]) -> list[list[int]]:
    """Return the indices of the messages in rounds. Round n has the nth message of each key, and the first round also
    has all messages without a key."""
    if len({message.key for message in messages}) == len(messages):
        return [list(range(len(messages)))]
    counts: Counter[str] = Counter()
    rounds: list[list[int]] = [[]]
    for index, message in enumerate(messages):
        place = 0
        if message.key is not None:
            place = counts[message.key]
            counts[message.key] += 1
        if place == len(rounds):
            rounds.append([])
        rounds[place].append(index)
    return rounds
