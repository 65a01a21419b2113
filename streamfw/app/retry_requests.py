"""Carries an operator's "retry now" through the app's database, to a process whose HTTP port is unknown.

The request is a row among the reports of the processes, which readers of reports skip. Its id is a hash
of the queue, the group and the message's id, so no text of another broker's message is copied into the database. A
process looks for such rows only while a retry waits in it. It removes the row when it has ended the delay.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from typing import Final

from streamfw.contracts.store.processes import ProcessStore
from streamfw.engine.assembly.built_app import Built
from streamfw.engine.runtime.pump import Pump

_ANSWER_SECONDS: Final = 10.0  # until a request is withdrawn, or ignored if its sender has died
_POLL_SECONDS: Final = 0.2  # of the sender
_MIN_DELAY_SECONDS: Final = 2.0  # a retry that is due sooner is not worth a query
_ROWS_PER_SECOND: Final = 20  # that one process reads on average, because each look reads the reports of all


def _row_id(name: str, group: str, message_id: str) -> str:
    digest = hashlib.sha256(ascii((name, group, message_id)).encode()).hexdigest()
    return digest[:32]  # like the id of a process, which is all that a store accepts


async def request_retry(store: ProcessStore, name: str, group: str, message_id: str) -> bool:
    """Ask the process that has a retry to start it. Return whether one has done so. Raises `BrokerError`."""
    row_id = _row_id(name, group, message_id)
    await store.note_process(row_id, b"retry")
    deadline = time.monotonic() + _ANSWER_SECONDS
    while time.monotonic() < deadline:
        await asyncio.sleep(_POLL_SECONDS)
        if all(row.process != row_id for row in await store.processes()):
            return True
    await store.note_process(row_id, None)
    return False


class RetryRequests:
    """Serves the requests for the retries that wait in this process."""

    def __init__(self, built: Built) -> None:
        self._built = built
        self._next_look_at = 0.0  # by `time.monotonic`

    async def serve(self, store: ProcessStore) -> None:
        """Start the retries that an operator has asked for. Raises `BrokerError`."""
        if time.monotonic() < self._next_look_at or not (retries := self._retries_by_row_id()):
            return
        rows = await store.processes()
        self._next_look_at = time.monotonic() + min(len(rows) / _ROWS_PER_SECOND, _ANSWER_SECONDS / 2)
        for row in rows:
            if row.process in retries and row.age < _ANSWER_SECONDS:
                pump, message_id = retries[row.process]
                if pump.state == "live" and pump.fetched.retry_now(message_id):
                    await store.note_process(row.process, None)

    def _retries_by_row_id(self) -> dict[str, tuple[Pump, str]]:
        retries = {}
        for subscriber in self._built.subscribers:
            pump: Pump | None = subscriber.pump
            if pump is None or pump.state != "live":
                continue
            subscription = subscriber.subscription
            for delivery in pump.fetched.waiting_retries():
                if pump.control.pause_left(delivery) > _MIN_DELAY_SECONDS:
                    row_id = _row_id(subscription.name, subscription.group, delivery.message_id)
                    retries[row_id] = pump, delivery.message_id
        return retries
