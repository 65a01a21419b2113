"""Retry queues: the server waits for a pause in a ladder of queues whose times add up to it.

Theory of operation
    The rungs of a ladder last 1, 2, 4, 8 and so on seconds. Each rung is an exchange and a queue with the same name
    (``<ladder>.<milliseconds>``). Its queue holds a message for that time, and then passes it on to the exchange of the
    next lower rung. The routing key is the pause in seconds as a binary number, with one word per digit::

        ...0.0.1.0.1  ->  exchange .4000 --1--> queue .4000 (4 s) --> exchange .2000 --0--> exchange .1000
                                   --1--> queue .1000 (1 s) --> exchange <ladder> --> the destination

    An exchange sends a message into its queue if its digit is 1, and directly to the lower exchange if it is 0. So a
    pause needs as many steps as it has ones, all of them inside the server, and no message waits behind a longer pause.

    The queues are quorum queues that move messages at least once. A message that cannot be delivered stays. A rung is
    created when it is first needed. A publisher only hears from the first exchange, not whether a lower one was
    deleted. So a ladder in use is declared again every ten seconds. Messages that were stuck then continue within
    minutes, because the server retries by itself.

    The last exchange is ``internal``, so nobody can publish to it directly. But a user who may publish to the rungs can
    claim any attempt number.

A pause that ends while a node restarts may last up to three minutes longer, which is the server's
``dead_letter_worker_publisher_confirm_timeout``.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, TypeAlias

import aiormq

from streamfw_rabbit.amqp.channel import FieldValue
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import AccessRefused, NotFound

RETRY: Final = "retry"
"""Suffix of a retry ladder behind the name of its queue."""
LEVELS: Final = 23  # 2**22 seconds is the longest TTL of a queue (32 bits of milliseconds)
_TRUSTED: Final = 10.0  # seconds until the ladder is declared again
LONGEST: Final = 2**LEVELS - 1
"""The longest pause, in seconds: 97 days."""

Bind: TypeAlias = Callable[[aiormq.Channel, str], Awaitable[object]]
"""Binds the destination to the last exchange of a ladder."""


def digits_of(seconds: float) -> str:
    """Return the routing key of a pause, rounded up to whole seconds."""
    return ".".join(format(min(max(1, math.ceil(seconds)), LONGEST), f"0{LEVELS}b"))


def matches_a_rung(key: str, seconds: float) -> bool:
    """Return whether a rung on the way of this pause would take a word of another routing key for its digit."""
    top = digits_of(seconds).split(".").index("1")
    return not {"0", "1"}.isdisjoint(key.split(".")[top:])


class Ladder:
    """A ladder of retry queues. `bind` connects its end to the destination."""

    def __init__(self, name: str, bind: Bind) -> None:
        self.name = name
        # No rung is so short. The names fit the rights and the policies that were written for rungs.
        self.notes = f"{name}.1"
        self.notes_lock = f"{name}.2"
        self._bind = bind
        self._making = asyncio.Lock()
        self._rungs: set[int] = set()  # rungs with an existing queue
        self._height = -1  # the highest existing exchange; -1: none
        self._made = 0.0  # when the first of them was declared (loop time)

    def is_from(self, exchange: str) -> bool:
        """Return whether a message that came from `exchange` has been on this ladder."""
        return exchange.startswith(self.name) and exchange[len(self.name) : len(self.name) + 1] in ("", ".")

    async def way(
        self, supervisor: ConnectionSupervisor, seconds: float, keep: Callable[[str], None] = lambda queue: None
    ) -> tuple[str, str]:
        """Return exchange and routing key for a pause in seconds, and create the rungs that it needs.

        `keep` gets each declared queue. Raises a `BrokerError`. A pause beyond `LONGEST` is shortened to it.
        """
        key = digits_of(seconds)
        levels = [LEVELS - 1 - place for place, digit in enumerate(key.split(".")) if digit == "1"]
        top = levels[0]
        async with self._making:  # one call after another, in their order
            now = asyncio.get_running_loop().time()
            if now > self._made + _TRUSTED:
                self.forget()
                self._made = now
            if top > self._height or not self._rungs.issuperset(levels):
                async with supervisor.declarations(f"making the retry queues {self.name!r}") as channel:
                    await self._make(channel, top, levels)
                for level in levels:
                    keep(self._rung(level))
        return self._rung(top), key

    def queues_of(self, seconds: int) -> list[tuple[str, int]]:
        """Return the queues that a pause passes, the lowest first. Each has the seconds from there to the end."""
        seconds = min(seconds, LONGEST)
        return [(self._rung(level), seconds % 2 ** (level + 1)) for level in range(LEVELS) if seconds & 2**level]

    async def existing(self, supervisor: ConnectionSupervisor) -> list[str]:
        """Return the queues of this ladder that the server has. Raises a `BrokerError`."""
        found = []
        for name in map(self._rung, range(LEVELS)):
            beyond_top = True  # exchanges have no gaps, but queues do
            with suppress(NotFound, ValueError):  # the name may be too long to exist
                async with supervisor.declarations(f"looking for {name!r}") as channel:
                    await channel.exchange_declare(name, passive=True)
                    beyond_top = False
                    await channel.queue_declare(name, passive=True)
                    found.append(name)
            if beyond_top:
                break
        return found

    async def bind_again(self, supervisor: ConnectionSupervisor) -> None:
        """Bind an existing ladder to its destination again. If the destination was deleted and recreated, its binding
        is missing, and messages would stay on the rungs. Raises a `BrokerError`. (Without permission nothing happens
        here, and the first retry reports it.)"""
        try:
            async with supervisor.declarations(f"leading the retry queues {self.name!r} to their end") as channel:
                await self._bind(channel, self.name)
        except (NotFound, AccessRefused):
            pass

    def forget(self) -> None:
        """Declare the ladder again when it is next needed."""
        self._rungs.clear()
        self._height = -1

    def _rung(self, level: int) -> str:
        return f"{self.name}.{1000 * 2**level}" if level >= 0 else self.name

    async def _make(self, channel: aiormq.Channel, top: int, levels: Sequence[int]) -> None:
        """Start with the lowest rung, so that no rung leads to a missing one."""
        if self._height < 0:
            await channel.exchange_declare(self.name, exchange_type="topic", durable=True, internal=True)
            await self._bind(channel, self.name)
        for level in range(top + 1):
            if level > self._height:
                await channel.exchange_declare(self._rung(level), exchange_type="topic", durable=True)
                await channel.exchange_bind(self._rung(level - 1), self._rung(level), _pattern(level, "0"))
            if level in levels and level not in self._rungs:
                await channel.queue_declare(self._rung(level), durable=True, arguments=self._arguments(level))
                await channel.queue_bind(self._rung(level), self._rung(level), _pattern(level, "1"))
        # Only now, so that a partial failure is repeated.
        self._height = max(self._height, top)
        self._rungs.update(levels)

    def _arguments(self, level: int) -> dict[str, FieldValue]:
        return {
            "x-queue-type": "quorum",
            "x-message-ttl": 1000 * 2**level,
            "x-dead-letter-exchange": self._rung(level - 1),
            # At-least-once delivery needs both arguments. Without the second, the server silently uses at-most-once.
            "x-dead-letter-strategy": "at-least-once",
            "x-overflow": "reject-publish",
        }

    async def delete(self, channel: aiormq.Channel) -> int:
        """Delete the ladder. Return how many messages were waiting."""
        waited = 0
        for level in range(LEVELS):
            gone = await channel.queue_delete(self._rung(level))
            waited += gone.message_count or 0 if gone is not None else 0
        for level in range(-1, LEVELS):
            await channel.exchange_delete(self._rung(level))
        await channel.queue_delete(self.notes)
        await channel.exchange_delete(self.notes)
        self.forget()
        return waited


def _pattern(level: int, digit: str) -> str:
    """Return the pattern for routing keys with this digit at `level`."""
    return "*." * (LEVELS - 1 - level) + digit + (".#" if level else "")
