"""Logs the errors that `publish_many` and `forward` return, because their caller may never check them."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from streamfw.contracts.worker_state import CURRENT_WORKER
from streamfw.errors import PublishError
from streamfw.errors.tracebacks import summary_of
from streamfw.util.log_throttle import LogThrottle
from streamfw.util.printable import one_line

logger = logging.getLogger("streamfw")


class RefusalLog:
    """Logs the refusals on one broker, throttled for each subscriber, name and type of error, so that a steady failure
    does not flood the log.
    """

    def __init__(self, broker: str) -> None:
        self._broker = broker
        self._throttle = LogThrottle()

    def log_errors(self, method: str, name: str, results: Sequence[str | PublishError | None]) -> None:
        """Log the errors among the `results` of one call of `method`, which has published to `name`."""
        worker = CURRENT_WORKER.get(None)
        subscriber = "" if worker is None else worker.subscriber
        shown_name = f"{name!r:.300}"
        by_type: dict[str, list[PublishError]] = {}
        for result in results:
            if result is not None and not isinstance(result, str):  # a text is the id of an accepted message
                by_type.setdefault(type(result).__qualname__, []).append(result)
        for error_type, errors in by_type.items():
            # `record` returns None while this kind of error is throttled, and otherwise a text to append to the line.
            if (suffix := self._throttle.record((subscriber, method, shown_name, error_type), len(errors))) is None:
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
                len(results),
                one_line(summary_of(errors[0])),
                suffix,
                extra=fields,
            )
