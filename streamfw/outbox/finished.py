"""Remembers which tracked messages a subscriber has finished, so that their copies do not run.

Theory of operation
    The mark of a finished publish names the send that has ended it, and only other sends are left out; see
    `streamfw.inbox.publishes`. So the marks never hide what the broker or an operator repeats: a retry, a redelivery
    after a crash, a requeued dead letter or a seek. That also makes it safe to mark a dead letter before the broker has
    stored it. A prompt first send has no label.

    With an order, every message is looked up, because even the first send can arrive behind a copy. A success is then
    marked before the next message of its key begins. Without an order, a first send is looked up only if it is old
    enough to have a copy, and marks are written in groups.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from streamfw.contracts.store.marks import Marks
from streamfw.errors import BrokerError
from streamfw.inbox.publishes import PublishMarks, Send

_KEEP: Final = 24 * 3600.0  # seconds; a copy is never far behind the message that has finished


class Finished:
    """The finished publishes of one app. Methods that ask the store raise only transient `BrokerError`."""

    def __init__(self, app: str, marks: Callable[[], Marks]) -> None:
        self._consumer = f"{app} (tracked)"
        self._store = PublishMarks(f"Tracked of app {app!r}", marks)
        self._unwritten: dict[str, set[bytes]] = {}  # the labels by publish
        self._watches: list[list[Send]] = []

    def note(self, sends: Sequence[Send]) -> None:
        """Count these sends as finished in this process, until `write` or `forget`."""
        for send in sends:
            self._unwritten.setdefault(send.publish, set()).add(send.label)
        for watch in self._watches:
            watch += sends

    @contextmanager
    def watching(self) -> Iterator[Sequence[Send]]:
        """Collect the sends that are noted meanwhile. A slow look at the store does not see their marks."""
        watch: list[Send] = []
        self._watches.append(watch)
        try:
            yield watch
        finally:
            self._watches = [other for other in self._watches if other is not watch]

    def forget(self, sends: Sequence[Send]) -> None:
        """Undo `note`."""
        for send in sends:
            labels = self._unwritten.get(send.publish, set())
            labels.discard(send.label)
            if not labels:
                self._unwritten.pop(send.publish, None)

    def is_noted_copy(self, send: Send) -> bool:
        """Return whether another send has ended this publish in this process, and its mark is not written yet."""
        labels = self._unwritten.get(send.publish)
        return labels is not None and send.label not in labels

    async def write(self, sends: Sequence[Send]) -> None:
        """Mark these sends in the store."""
        if sends and not self._store.refused:
            marks = [send.own_mark(_KEEP) for send in sends]
            try:
                await self._store.marks().add(self._consumer, marks)
            except BrokerError as error:
                if error.transient:
                    raise
                self._store.note_refusal(error)
        self.forget(sends)

    async def prune(self) -> None:
        """Remove old marks, if that is due."""
        if not self._store.refused:
            await self._store.prune()

    async def copies_among(self, sends: Sequence[Send]) -> set[Send]:
        """Return the sends whose publish has a mark of another send."""
        if not sends or self._store.refused:
            return set()
        marks = self._store.marks()
        try:
            ended = await marks.known(self._consumer, [send.any_mark() for send in sends])
            asked = {send.own_mark(): send for send in sends if send.any_mark() in ended}
            if not asked:
                return set()
            same = await marks.known(self._consumer, list(asked))
        except BrokerError as error:
            if error.transient:
                raise
            self._store.note_refusal(error)
            return set()
        return {send for mark, send in asked.items() if mark not in same}
