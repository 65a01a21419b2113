"""Shortens the delay of a stored message by the time that it has waited, without changing the order of its key.

A broker starts a delay when the message reaches it, and may round it up. So a message could overtake the one before it,
if more were taken off its delay. That is allowed only as far as the earlier one has a safe lead. Another
process may have sent the earlier one, so a message with a key always leaves that lead to one that was sent at once.

This applies to an outbox without the setting `store`, which leaves delays to the broker. The waiting time is measured
between the publisher's clock and the relay's. The lead can make a message with a key two seconds late, or more. A relay
that has restarted or taken over the key does not know the earlier message. The order then holds only if the earlier
message did not wait in the outbox.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from streamfw.errors import PublishError
from streamfw.message import Message, Outgoing

from .outbox import Forward, published_at

_PROMPT: Final = 0.25  # seconds of waiting that leave a delay as it was given
_LEAD: Final = 2.0  # seconds by which a broker may end a delay late
_LEAST: Final = 0.001  # without any delay, a message passes those that are due and still wait among the delayed ones
_KEYS: Final = 50_000


class Delays:
    """Sends to one broker with `forward`, and remembers the last delayed message of each key."""

    def __init__(self, forward: Forward) -> None:
        self._forward = forward
        self._sent: OrderedDict[int, tuple[float, float]] = OrderedDict()  # the seconds taken off, and when

    async def send(
        self, rows: Sequence[Message | Outgoing], messages: Sequence[Outgoing], **options: object
    ) -> Sequence[PublishError | None]:
        """Send the messages of these rows with the rest of their delays. `options` are for `forward`."""
        now = time.time()
        cuts: dict[int, float] = {}
        earlier: dict[int, tuple[float, float]] = {}  # as `_sent`, within this call
        for place, message in enumerate(messages):
            if not message.delay:
                continue
            waited = now - (published_at(rows[place]) or now)
            cut = waited if waited > _PROMPT else 0.0
            if message.key is not None:
                key = hash(message.key)
                cut = max(0.0, waited - _PROMPT - _LEAD)
                last, at = earlier.get(key) or self._sent.get(key) or (cut, now)
                cut = min(cut, last + max(0.0, now - at - _LEAD))
                cuts[place] = cut
                earlier[key] = cut, now
            message.delay = max(0.0 if message.key is None else _LEAST, message.delay - cut)
        answers = await self._forward(messages, **options)
        for place, cut in cuts.items():
            if answers[place] is None:
                key = hash(messages[place].key)
                self._sent[key] = cut, time.time()
                self._sent.move_to_end(key)
        while len(self._sent) > _KEYS:
            self._sent.popitem(last=False)
        return answers
