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

    No step reads a whole queue. A refusal stands for all rows of its name; see `held_names`. Lists leave out the names
    that others may pass, and end after `_WINDOW` rows.

A held queue is named ``outbox.<broker>.to-<digest>.<digest>``, and the name of a second queue ends in ``.left``. Held
rows of an app with another name are only logged while that app runs a relay. Otherwise they fail health, because a
stopped neighbour looks like a former name of this app. A store in memory has no held queues, so there a refused row
holds back its key for all names.

A refusal may concern only some keys, as when one partition is full. So after 30 s of refusals, each retry also tries
other keys among the `_WINDOW` oldest rows, until one is refused. About 3 s after a name is accepted again, its keys are
back in order across all names.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from streamfw.brokerkit.signal import Signal
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.store.relays import HeldRows
from streamfw.errors import BrokerError, PublishError
from streamfw.message import Message
from streamfw.outcome import DeadLetter

from . import refusals
from .held_count import HeldCount
from .held_names import HeldName, is_of_name
from .outbox import Outbox, origin_of
from .sharing import LEFT, Sharing

GRACE = 6.0  # seconds for which the left rows of a name hold back all names
_TURN: Final = 30.0  # seconds until the turn of a killed process ends
_SOON: Final = 0.05  # seconds
_WINDOW: Final = 500  # rows that are searched for one that may be sent
Answer = PublishError | DeadLetter | None


class _Row(NamedTuple):
    """`lane` is the same for both queues of a name."""

    id: int
    queue: str
    lane: str
    key: str | None


class _Sweep:
    """The lanes that the broker has accepted, and those that it has refused, in one turn at these targets."""

    def __init__(self, targets: Sequence[str]) -> None:
        self.targets = targets
        self.proven: set[str] = set()
        self.refused: set[str] = set()


class Held:
    """The work of one relay on the held queues of its target. `send` publishes rows in order by key.

    `reason`: why the app is unhealthy, or None. `accepted`: the lanes with rows whose name the broker accepts again.
    `stands_back`: it takes no turns, because it cannot reach the broker.
    """

    def __init__(
        self,
        outbox: Outbox,
        sharing: Sharing,
        store: HeldRows,
        send: Callable[[Sequence[Message]], Awaitable[list[Answer]]],
        task: str,
    ) -> None:
        self._outbox = outbox
        self._sharing = sharing
        self._store = store
        self._send = send
        self._trouble = Trouble(logging.getLogger("streamfw"), task)
        self._token = secrets.randbits(30) | 1
        self._names: dict[str, HeldName] = {}  # by lane
        self._filled: set[str] = set()  # the lanes with rows
        self._count = HeldCount(store)
        self._added = 0  # rows that came after the last count began
        self._signal = Signal()
        self._woken = False
        self._stopping = False
        self.stands_back = False
        self.reason: str | None = None
        self.accepted: set[str] = set()

    @property
    def count(self) -> int:
        """The number of held rows. It is no sum, because the last count may have seen the added rows."""
        return max(self._count.total, self._added)

    def note_added(self, rows: int) -> None:
        """Count new rows at once, because the app may stop before the next look."""
        self._added += rows
        self.wake()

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
        has_failed = False
        while not self._stopping:
            if not self._woken and pause >= longest and not (self._filled or has_failed):
                await self._signal.wait()
            elif not self._woken:
                await self._signal.wait_for(pause if has_failed else min(pause, max(self._until_retry(), _SOON)))
            self._woken = False
            began = time.monotonic()
            try:
                is_busy = not self._stopping and await self._go_through()
                has_failed = False
            except BrokerError as error:
                self._trouble.failed(error)
                self.reason = self._trouble.text
                is_busy = False
                has_failed = True
            pause = _SOON if is_busy else min(2 * pause, longest)
            await self._rest(min(time.monotonic() - began, 1.0))

    def _until_retry(self) -> float:
        """Return the seconds until the next retry."""
        names = [self._names[lane] for lane in self._filled]
        times = [name.retry_at for name in names if name.refusal is not None and not self.stands_back]
        return min(times, default=float("inf")) - time.monotonic()

    async def _rest(self, seconds: float) -> None:
        """Leave the turn to the others, and the store to other work. Only `stop` ends this pause early."""
        until = time.monotonic() + seconds
        while not self._stopping and (left := until - time.monotonic()) > 0:
            await self._signal.wait_for(left)

    async def _go_through(self) -> bool:
        """Send the rows that are due. Return whether there were new ones, or some are left to send."""
        self._added = 0
        sweep = _Sweep(sorted(set(map(self._sharing.target_queue, (await self._sharing.look()).held))))
        is_busy = await self._survey(sweep.targets)
        began = time.monotonic()
        if not self.stands_back and (rows := await self._choose(sweep)) and not await self._in_turn(rows, sweep):
            is_busy = True
        else:
            for name in self._names.values():
                if name.refusal is not None and name.retry_at <= began and not self.stands_back:
                    name.postpone(time.monotonic())  # its rows wait behind those of other names
        self._report()
        return is_busy

    def _name(self, lane: str) -> HeldName:
        if lane not in self._names:
            self._names[lane] = HeldName(self._outbox.backoff, GRACE)
        return self._names[lane]

    async def _listed(self, targets: Sequence[str], limit: int, without: Collection[str] = ()) -> list[_Row]:
        """Return the oldest rows: `limit` or more of each queue, except for the lanes in `without`."""
        queues = [lane + ending for lane in without for ending in ("", LEFT)]
        listed = await self._store.oldest(targets, limit, queues) if targets else ()
        return [_Row(row_id, queue, queue.removesuffix(LEFT), key) for row_id, queue, key in listed]

    async def _survey(self, targets: Sequence[str]) -> bool:
        """Look at both ends of each queue. Return whether there are new rows."""
        rows = await self._listed(targets, 1)
        now = time.monotonic()
        firsts = {row.lane: row.id for row in reversed(rows)}
        self._filled = set(firsts)
        self._names = {lane: one for lane, one in self._names.items() if lane in firsts or one.is_for_others(now)}
        self.accepted.intersection_update(firsts)
        for lane, row_id in firsts.items():
            if self._name(lane).note_first(row_id, now):
                self.accepted.add(lane)
                self._count.outdate()
        if not (newest := await self._count.update(sorted({row.queue for row in rows}))):
            return False
        await self._store.held_keys(list(newest), [])  # so that the next publish finds the rows indexed
        messages = await self._store.read(list(newest.values()))
        for queue, row_id in newest.items():
            if row_id in messages:
                self._name(queue.removesuffix(LEFT)).origins.add(origin_of(messages[row_id]))
        return True

    def _passed(self, closed: Collection[str]) -> set[str]:
        """Return those of these lanes whose rows hold back no other names."""
        return {lane for lane in closed if (refusal := self._names[lane].refusal) and not refusal.holds_key}

    async def _choose(self, sweep: _Sweep) -> list[_Row]:
        """Return the rows for the next call."""
        now = time.monotonic()
        batch = self._outbox.batch
        closed = sweep.refused | {lane for lane, name in self._names.items() if not name.is_open(now)}
        wanted = sum(self._names[lane].room if lane in sweep.proven else 1 for lane in self._filled - closed)
        size = int(min(wanted, batch))
        most = max(batch, _WINDOW)
        while size:
            rows = (await self._listed(sweep.targets, size, self._passed(closed)))[:size]
            if (chosen := self._one_call(rows, closed, sweep.proven)) or len(rows) < size or size == most:
                return chosen[:batch]
            size = min(8 * size, most)
        return []

    def _one_call(self, rows: Sequence[_Row], closed: Collection[str], proven: Collection[str]) -> list[_Row]:
        """Return those of these rows that go into one call.

        A broker may fail a whole call for a missing right. So only the lanes in `proven` share a call. Any other lane
        probes with one row.
        """
        chosen: list[_Row] = []
        taken: Counter[str] = Counter()
        waiting_keys: set[str] = set()
        for row in rows:
            is_free = row.lane not in closed and row.key not in waiting_keys
            if is_free and row.lane not in proven and not chosen:
                return [row]
            if is_free and row.lane in proven and taken[row.lane] < self._name(row.lane).room:
                chosen.append(row)
                taken[row.lane] += 1
            elif row.key is not None:
                waiting_keys.add(row.key)
        return chosen

    async def _in_turn(self, rows: Sequence[_Row], sweep: _Sweep) -> bool:
        """Send these rows, and those that are due after them. Return False if some are left for the next turn."""
        until = time.monotonic() + _TURN / 3
        try:
            while rows:
                if time.monotonic() > until or not await self._keep(sweep):
                    return False
                await self._try(rows, sweep)
                rows = await self._choose(sweep)
            for lane in sweep.refused:
                if self._names[lane].begins_search(time.monotonic()):
                    await self._search(lane, sweep)
        finally:
            with suppress(BrokerError):  # then they expire
                for target in sweep.targets:
                    await self._store.take_turn(target, self._token, 0.0)
        return True

    async def _try(self, rows: Sequence[_Row], sweep: _Sweep) -> None:
        """Send rows, and note the answers. Each try of a full queue leaves a copy in the other queues, so the pause
        after it holds for all relays. During another relay's pause, the last refusal counts again."""
        name = self._name(rows[0].lane)
        pause = f"{rows[0].lane} try"
        if (error := name.full) is not None and not await self._store.take_turn(pause, self._token, 0.0):
            self._note_answers([(rows[0], error)], sweep)
            return
        self._note_answers(await self._send_some(rows), sweep)
        if name.full is not None:
            await self._store.take_turn(pause, self._token, max(0.0, name.retry_at - time.monotonic()))

    async def _keep(self, sweep: _Sweep) -> bool:
        """Take or extend the turn. Return False if another relay has it, or this one has to end it."""
        for target in sweep.targets:
            if self._stopping or self.stands_back or not await self._store.take_turn(target, self._token, _TURN):
                return False
        return True

    async def _search(self, lane: str, sweep: _Sweep) -> None:
        """Send rows behind the oldest one of a refused lane, singly, until one is refused. The next search continues
        behind that row."""
        name = self._names[lane]
        waiting_keys = set[str]()
        rows = await self._listed(sweep.targets, _WINDOW, self._passed(self._names) - {lane})
        for row in rows[:_WINDOW]:
            if row.lane == lane and row.id > max(name.first, name.searched) and row.key not in waiting_keys:
                if not await self._keep(sweep):
                    return
                if any(isinstance(answer, PublishError) for _, answer in await self._send_some([row])):
                    name.searched = row.id
                    return
            elif row.key is not None:
                waiting_keys.add(row.key)
        name.searched = 0

    async def _send_some(self, rows: Sequence[_Row]) -> list[tuple[_Row, Answer]]:
        """Send rows in one call, and remove those that have ended. Return the answers for those that were tried."""
        messages = await self._store.read([row.id for row in rows])
        rows = [row for row in rows if row.id in messages]  # another relay has sent the others
        tried: list[tuple[_Row, Answer]] = []
        failed_keys: set[str] = set()
        for row, answer in zip(rows, await self._send([messages[row.id] for row in rows]), strict=True):
            if not (isinstance(answer, PublishError) and row.key in failed_keys):
                tried.append((row, answer))
            if isinstance(answer, PublishError):
                self._name(row.lane).origins.add(origin_of(messages[row.id]))
            if answer is not None and row.key is not None:
                failed_keys.add(row.key)
        if dead := [(messages[row.id], answer) for row, answer in tried if isinstance(answer, DeadLetter)]:
            await self._sharing.bury(dead)
        if ended := [row for row, answer in tried if not isinstance(answer, PublishError)]:
            await self._store.remove_read({row.id: messages[row.id] for row in ended})
        self._added = max(0, self._added - len(ended))
        for row in ended:
            self._count.removed(row.queue, row.id)
        return tried

    def _note_answers(self, answers: Sequence[tuple[_Row, Answer]], sweep: _Sweep) -> None:
        for lane in {row.lane for row, answer in answers if answer is None}:
            self._name(lane).accepted()
            self._filled.add(lane)
            sweep.proven.add(lane)
            self.accepted.add(lane)
        errors = {row.lane: answer for row, answer in reversed(answers) if isinstance(answer, PublishError)}
        sweep.proven.difference_update(errors)
        if len({row.lane for row, _ in answers}) > 1:
            return  # a call for one name alone tells the reason
        for lane, error in errors.items():
            self._name(lane).refused(error, time.monotonic())
            self._filled.add(lane)
            sweep.refused.add(lane)
            if is_of_name(error):
                self.accepted.discard(lane)

    def _report(self) -> None:
        now = time.monotonic()
        lasting: list[PublishError] = []
        ours: list[PublishError] = []
        for name in (self._names[lane] for lane in sorted(self._filled)):
            refusal = name.refusal
            if refusal is None or (refusal.holds_key and now < refusal.since + GRACE):
                continue
            lasting.append(refusal.error)
            is_of_others = all(map(self._sharing.is_reported_by_another, name.origins))
            if not is_of_others and now >= refusal.since + refusals.PATIENCE:
                ours.append(refusal.error)
        if lasting:
            waiting = f"{self.count} messages wait in {self._sharing.queue}.*"
            self._trouble.failed(f"{(ours or lasting)[0]}; {waiting} until the broker accepts their names")
        else:
            self._trouble.worked()
        self.reason = self._trouble.text if ours else None
