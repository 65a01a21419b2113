"""Keeps repeated sends from flooding the other groups of a full queue."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence

from streamfw.errors import PublishError
from streamfw.message import Message, Outgoing

from .held_names import is_full

_Rows = Sequence[Message | Outgoing]
_Answers = Sequence[PublishError | None]


class Probes:
    """Remembers the names with a full queue, each for `remember` seconds.

    Each try of such a name leaves a copy in its other queues. So its repeated messages go in calls of 1, 2, 4 and so
    on, until one is refused. The others get that answer without a try. A row that is a `Message` is repeated.
    """

    def __init__(self, remember: float) -> None:
        self._remember = remember
        self._full: dict[str, float] = {}  # with the time until which that counts

    async def send(
        self,
        rows: _Rows,
        messages: Sequence[Outgoing],
        send: Callable[[_Rows, Sequence[Outgoing]], Awaitable[_Answers]],
    ) -> _Answers:
        """Send the messages of these rows, and return one answer for each."""
        answers: list[PublishError | None] = [None] * len(rows)

        async def call(places: Sequence[int]) -> PublishError | None:
            told = await send([rows[place] for place in places], [messages[place] for place in places])
            for place, answer in zip(places, told, strict=True):
                answers[place] = answer
                if is_full(answer):
                    self._full[messages[place].name] = time.monotonic() + self._remember
            return next(filter(is_full, told), None)

        now = time.monotonic()
        self._full = {name: until for name, until in self._full.items() if until > now}
        usual: list[int] = []
        careful: dict[str, list[int]] = {}
        for place, message in enumerate(messages):
            if message.name in self._full and isinstance(rows[place], Message):
                careful.setdefault(message.name, []).append(place)
            else:
                usual.append(place)
        for places in careful.values():
            sent = 0
            refusal = None
            while sent < len(places) and refusal is None:
                refusal = await call(places[sent : 2 * sent + 1])
                sent = 2 * sent + 1
            for place in places[sent:]:
                answers[place] = refusal
        if usual:
            await call(usual)
        return answers
