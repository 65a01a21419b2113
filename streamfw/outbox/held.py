"""Sends the rows that a broker has refused because of their name.

Theory of operation
    The subscriber of a relay keeps the order of a key, so a refused row would hold back all names. The relay moves such
    a row to a *held queue*, one for each target and name. Later rows of that name and key follow it.

    Held queues have no subscriber, because a store may give a key to the same process for ever, and that process may
    lack the right. All relays of the target go through them in turns instead, the oldest row first.

    Another relay may have the right, and a queue may be full for a moment only. Such a row is *left*: it goes to a
    second queue of its name, and the rows of its key follow it there for all names. They pass it after `GRACE`.
    Meanwhile a relay without the right takes no turn for that name, or many such relays would keep the others out.

    A busy key may never empty its held queue. So once a name is *accepted* again, the rows of its keys follow it for
    all names too, and go to the second queues. Held rows stay where they are, because a move would change their order.

A held queue is named ``outbox.<broker>.to-<digest>.<digest>``, and the name of a second queue ends in ``.left``. Held
rows of an app with another name are only logged while that app runs a relay. Otherwise they fail health, because a
stopped neighbour looks like a former name of this app. A store in memory has no held queues, so there a refused row
holds back its key for all names.
"""

from __future__ import annotations

import logging
import math
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from streamfw.brokerkit.signal import Signal
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.store.relays import HeldRows
from streamfw.errors import Blocked, BrokerError, PublishError, Unroutable
from streamfw.errors.publishes import lacks_right
from streamfw.message import Message
from streamfw.outcome import DeadLetter

from . import refusals
from .outbox import Outbox
from .sharing import LEFT, Sharing

__all__ = ["Answer", "Held", "is_left", "is_of_name"]

GRACE = 6.0  # seconds for which a left row holds back all names
_TURN: Final = 30.0  # seconds until the turn of a killed process ends
_SOON: Final = 0.05  # seconds
_REST: Final = 10  # times the duration of a list, so that a backlog takes a tenth of a process
Answer = PublishError | DeadLetter | None


def is_left(error: PublishError) -> bool:
    """Return whether another relay, or the next try, may well succeed with a refused message."""
    return lacks_right(error) or (isinstance(error, Blocked) and error.of_queue)


def is_of_name(error: PublishError) -> bool:
    """Return whether a refusal says nothing about messages with other names."""
    return isinstance(error, Unroutable) or is_left(error)


class _Row(NamedTuple):
    """`lane` is the same for both queues of a name."""

    id: int
    lane: str
    key: str | None


class _Refusal(NamedTuple):
    """`grace_ends`: when a left row stops holding its key. `concerns_us`: it counts for the health of this app."""

    since: float
    text: str
    holds_key: bool
    grace_ends: float
    concerns_us: bool
    lacks_right: bool


class _Stops:
    """The keys, and the names with a key, whose later rows have to wait."""

    def __init__(self) -> None:
        self._stopped: set[tuple[str | None, str | None]] = set()

    def add(self, row: _Row, holds_key: bool) -> None:
        if row.key is not None:
            self._stopped.add((None if holds_key else row.lane, row.key))

    def holds(self, row: _Row) -> bool:
        return (None, row.key) in self._stopped or (row.lane, row.key) in self._stopped


class Held:
    """The work of one relay on the held queues of its target. `send` publishes rows in order by key.

    `reason`: why the app is unhealthy, or None. `count`: the number of held rows. `accepted`: the lanes with rows
    whose name the broker accepts again.
    """

    def __init__(
        self,
        outbox: Outbox,
        sharing: Sharing,
        store: HeldRows,
        send: Callable[[Sequence[Message]], Awaitable[list[Answer]]],
        task: str,
    ) -> None:
        self._outbox, self._sharing, self._store, self._send = outbox, sharing, store, send
        self._trouble = Trouble(logging.getLogger("streamfw"), task)
        self._token = secrets.randbits(30) | 1
        self._refused: dict[int, _Refusal] = {}
        self._forbidden: dict[str, tuple[float, _Refusal]] = {}  # by lane, with the time until which it counts
        self._oldest: dict[str, int] = {}  # the first row of each lane in the last list
        self._retries, self._retry_at, self._newest = 0, 0.0, 0
        self._listing = 0.0  # seconds that the last list of many rows took
        self._signal = Signal()
        self._woken = self._stopping = False
        self.reason: str | None = None
        self.count = 0
        self.accepted: set[str] = set()

    def wake(self) -> None:
        """Look at the held queues soon."""
        self._woken = True
        self._signal.set()

    def stop(self) -> None:
        """Let `run` end."""
        self._stopping = True
        self.wake()

    async def run(self, longest: float) -> None:
        """Send held rows until `stop`. While there are some, two looks are at most `longest` seconds apart."""
        pause = longest
        began = 0.0
        while not self._stopping:
            if not self._woken and pause >= longest and not self.count:
                await self._signal.wait()
            elif not self._woken:
                until_retry = self._next_try(began) - time.monotonic() if self._refused else pause
                await self._signal.wait_for(min(pause, max(until_retry, _SOON)))
            self._woken, began = False, time.monotonic()
            try:
                is_busy = not self._stopping and await self._go_through()
            except BrokerError as error:
                self._trouble.failed(error)
                self.reason, is_busy = self._trouble.text, False
                self._retry_at, self.count = time.monotonic() + longest, self.count or 1
            pause = _SOON if is_busy else min(2 * pause, longest)
            await self._rest(max(min(time.monotonic() - began, 1.0), min(_REST * self._listing, _TURN)))

    def _next_try(self, last_look: float) -> float:
        """Return the time of the next retry, or the end of a grace that the last look has not seen, if earlier."""
        ends = [one.grace_ends for one in self._refused.values() if one.grace_ends > last_look]
        return min([self._retry_at, *ends])

    async def _rest(self, seconds: float) -> None:
        """Leave the turn to the others, and the store to other work. Only `stop` ends this pause early."""
        until = time.monotonic() + seconds
        while not self._stopping and (left := until - time.monotonic()) > 0:
            await self._signal.wait_for(left)

    async def _go_through(self) -> bool:
        """Send the rows that are due. Return whether there were new ones, or another relay had the turn."""
        targets = sorted(set(map(self._sharing.target_queue, (await self._sharing.look()).held)))
        began = time.monotonic()
        listed = await self._store.listed(targets) if targets else ()  # with queues that the look has missed
        rows = [_Row(row_id, queue.removesuffix(LEFT), key) for row_id, queue, key in listed]
        self._refused = {row.id: self._refused[row.id] for row in rows if row.id in self._refused}
        self.count = len(rows)
        self._note_accepted(rows)
        retries = not self._refused or time.monotonic() >= self._retry_at
        self._retries = self._retries if self._refused else 0
        due = self._due(rows, retries)
        self._listing = (time.monotonic() - began) if len(rows) > self._outbox.batch else 0.0
        is_busy = bool(rows) and rows[-1].id != self._newest
        self._newest = rows[-1].id if rows else 0
        if due and not await self._in_turn(due, targets):
            is_busy = True
        elif retries and self._refused:
            self._retries += 1
            self._retry_at = time.monotonic() + self._outbox.backoff.pause(self._retries)
        self._report()
        return is_busy

    def _note_accepted(self, rows: Sequence[_Row]) -> None:
        """Update `accepted` from a list. A lane that has lost its first row is being sent, maybe by another relay."""
        oldest = {row.lane: row.id for row in reversed(rows)}
        self.accepted.intersection_update(oldest)
        for lane, row_id in oldest.items():
            if row_id > self._oldest.get(lane, row_id) and row_id not in self._refused:
                self.accepted.add(lane)
        self._oldest = oldest

    def _due(self, rows: Sequence[_Row], retries: bool) -> list[_Row]:
        """Return the rows to try. Without `retries`, refused rows wait, unless their grace has just ended."""
        due, stops, now = [], _Stops(), time.monotonic()
        self._forbidden = {lane: known for lane, known in self._forbidden.items() if now < known[0]}
        for row in rows:
            if row.id not in self._refused and row.lane in self._forbidden and not stops.holds(row):
                like = self._forbidden[row.lane][1]
                self._refused[row.id] = like._replace(since=now, holds_key=True, grace_ends=now + GRACE)
            refusal = self._refused.get(row.id)
            is_for_others = refusal is not None and refusal.lacks_right and refusal.holds_key
            if refusal is None or (retries and not is_for_others) or now >= refusal.grace_ends:
                if not stops.holds(row):
                    due.append(row)
            else:
                stops.add(row, refusal.holds_key)
        return due

    async def _in_turn(self, rows: Sequence[_Row], targets: Sequence[str]) -> bool:
        """Send rows. Return False if another relay has the turn."""
        stops, size = _Stops(), self._outbox.batch
        proven: set[str] = set()
        try:
            for start in range(0, len(rows), size):
                page = rows[start : start + size]
                while not self._stopping and (page := [row for row in page if not stops.holds(row)]):
                    for target in targets:
                        if not await self._store.take_turn(target, self._token, _TURN):
                            return False
                    page = await self._send_some(page, stops, proven)
        finally:
            with suppress(BrokerError):  # then they expire
                for target in targets:
                    await self._store.take_turn(target, self._token, 0.0)
        return True

    async def _send_some(self, page: Sequence[_Row], stops: _Stops, proven: set[str]) -> list[_Row]:
        """Send rows in one call, and return the others.

        A broker may fail a whole call for a missing right. So only the lanes in `proven`, which it has accepted in this
        turn, share a call. Otherwise a key that alternates between names would need a call for each row. Any other
        lane sends one row of each key, because other names pass until that call has ended.
        """
        lanes = {page[0].lane}
        if page[0].lane in proven:
            lanes = set(proven)
        chosen: list[_Row] = []
        later: set[str | None] = set()
        for row in page:
            is_chosen = row.lane in lanes and row.key not in later
            if is_chosen:
                chosen.append(row)
            if row.key is not None and not (is_chosen and row.lane in proven):
                later.add(row.key)
        messages = await self._store.read([row.id for row in chosen])
        done = {row.id for row in chosen if row.id not in messages}  # by another relay
        chosen = [row for row in chosen if row.id in messages]
        ended: list[int] = []
        dead: list[tuple[Message, DeadLetter]] = []
        failed: set[str | None] = set()
        refused: set[str] = set()
        for row, answer in zip(chosen, await self._send([messages[row.id] for row in chosen]), strict=True):
            if answer is None:
                proven.add(row.lane)
                self.accepted.add(row.lane)
            elif isinstance(answer, PublishError):
                refused.add(row.lane)
            if isinstance(answer, PublishError) and len(lanes) > 1:
                continue  # a call for its name alone tells the reason
            if isinstance(answer, PublishError) and row.key in failed:
                continue  # it was not sent
            done.add(row.id)
            if isinstance(answer, PublishError):
                stops.add(row, self._note(row, messages[row.id], answer))
            else:
                ended.append(row.id)
                self._refused.pop(row.id, None)
            if isinstance(answer, DeadLetter):
                dead.append((messages[row.id], answer))
            if answer is not None and row.key is not None:
                failed.add(row.key)
        proven.difference_update(refused)
        if dead:
            await self._sharing.bury(dead)
        if ended:
            await self._store.remove(ended)
            self.count -= len(ended)
        return [row for row in page if row.id not in done]

    def _note(self, row: _Row, message: Message, error: PublishError) -> bool:
        """Record a refusal. Return whether it holds back the key for all names."""
        now = time.monotonic()
        since = self._refused[row.id].since if row.id in self._refused else now
        has_grace = is_left(error) and now < since + GRACE
        holds_key, grace_ends = has_grace or not is_of_name(error), since + GRACE if has_grace else math.inf
        concerns_us = not self._sharing.is_reported_by_another(message)
        refusal = _Refusal(since, str(error), holds_key, grace_ends, concerns_us, lacks_right(error))
        self._refused[row.id] = refusal
        if is_of_name(error):
            self.accepted.discard(row.lane)
        if refusal.lacks_right and has_grace:
            self._forbidden[row.lane] = now + GRACE, refusal
        return holds_key

    def _report(self) -> None:
        now = time.monotonic()
        lasting = [one for one in self._refused.values() if not one.holds_key or now >= one.since + GRACE]
        ours = next((one for one in lasting if one.concerns_us and now >= one.since + refusals.PATIENCE), None)
        if lasting:
            waiting = f"{self.count} messages wait in {self._sharing.queue}.*"
            self._trouble.failed(f"{(ours or lasting[0]).text}; {waiting} until the broker accepts their names")
        else:
            self._trouble.worked()
        self.reason = None if ours is None else self._trouble.text
