"""Logs the errors that `publish_many` and `forward` return, because their caller may never look at them."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from streamfw.contracts.slot import SLOT
from streamfw.errors import PublishError
from streamfw.errors.tracebacks import summary_of
from streamfw.util.printable import one_line
from streamfw.util.seldom import Seldom

logger = logging.getLogger("streamfw")


class RefusalLog:
    """Logs the refusals on one broker, with few lines for each subscriber, name and type of error."""

    def __init__(self, broker: str) -> None:
        self._broker = broker
        self._seldom = Seldom()

    def note(self, method: str, name: str, answers: Sequence[str | PublishError | None]) -> None:
        """Log the errors among the `answers` that one call of `method` has for the messages to `name`."""
        slot = SLOT.get(None)
        subscriber = "" if slot is None else slot.subscriber
        shown_name = f"{name!r:.300}"
        by_type: dict[str, list[PublishError]] = {}
        for answer in answers:
            if answer is not None and not isinstance(answer, str):
                by_type.setdefault(type(answer).__qualname__, []).append(answer)
        for error_type, errors in by_type.items():
            if (ending := self._seldom.note((subscriber, method, shown_name, error_type), len(errors))) is None:
                continue
            fields = {"error_type": error_type}
            if subscriber:
                fields["subscriber"] = subscriber
            logger.warning(
                "%s%s to %s on broker %r failed for %d of %d messages: %s. It returns such errors instead "
                "of raising them, and does not try again, so check its result %s",
                f"{subscriber}: " if subscriber else "",
                method,
                shown_name,
                self._broker,
                len(errors),
                len(answers),
                one_line(summary_of(errors[0])),
                ending,
                extra=fields,
            )
