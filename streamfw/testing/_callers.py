"""Follows ``publish(.., using=)`` on live brokers. The caller commits unseen, so the store is asked afterwards."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from streamfw.app import App
from streamfw.broker import UnitOfWork
from streamfw.brokerkit.store.caller_unit import CallerUnit, Committed
from streamfw.contracts.store.transactions import CallerTransactions, Transactions
from streamfw.errors import PublishError
from streamfw.message import Outgoing

from ._of_caller import in_test_case
from ._records import Outbox, Publish, Watched
from ._work import Expected

logger = logging.getLogger("streamfw")


class _Call(NamedTuple):
    """The messages of one publish whose commit was not seen yet. `before`: the deliveries of subscribers until then."""

    broker: str
    messages: list[Outgoing]
    committed: Committed
    at: float
    before: dict[Watched, int]

    def reached(self, message: Outgoing, one: Watched) -> bool:
        here = (one.built.broker, one.built.subscription.name) == (self.broker, message.name)
        return here and any(entry.message.message_id == message.message_id for entry in one.entries[self.before[one] :])


class CallerPublishes:
    """Adds committed messages to `expected` and `records`."""

    def __init__(self, app: App, watched: Sequence[Watched], expected: Expected, records: Outbox) -> None:
        self._app = app
        self._watched = watched
        self._expected = expected
        self._records = records
        self._calls: list[_Call] = []
        self._warned = False

    def watch(self, stack: ExitStack) -> None:
        """Observe the app's brokers for the life of `stack`."""
        for name, broker in self._app.build().brokers.items():
            vars(broker)["caller_transaction"] = partial(
                self._transaction, name, CallerTransactions.of(broker).caller_transaction
            )
            stack.callback(vars(broker).pop, "caller_transaction", None)

    def _transaction(self, broker: str, find: Callable[[object], UnitOfWork], connection: object) -> UnitOfWork:
        unit = find(connection)
        if in_test_case(connection) and not self._warned:
            self._warned = True
            logger.warning(
                "live=True: a TestCase never commits, so broker %r does not deliver what is published in its "
                "transaction: use a TransactionTestCase, or leave out live=True",
                broker,
            )
        if isinstance(unit, CallerUnit):
            noting = partial(self._noting, broker, unit)
            vars(unit).update(publish=partial(noting, unit.publish), emit=partial(noting, unit.emit))
        return unit

    async def _noting(
        self, broker: str, unit: CallerUnit, publish: Publish, messages: Sequence[Outgoing], *group: str
    ) -> Sequence[PublishError | None]:
        answers = await publish(messages, *group)
        if accepted := [one for place, one in enumerate(messages) if not answers or answers[place] is None]:
            before = {one: len(one.entries) for one in self._watched}
            committed = await unit.witness(accepted, emitted=bool(group))
            self._calls.append(_Call(broker, accepted, committed, time.monotonic(), before))
        return answers

    async def find_committed(self) -> bool:
        """Note the messages that were committed since the last call. Return whether there were any."""
        found = False
        for call in [call for call in self._calls if call.messages]:
            stored = await call.committed(Transactions.of(self._app.connection(call.broker)))
            for message in list(call.messages):
                had = partial(call.reached, message)
                if message.message_id in stored or any(map(had, self._watched)):
                    call.messages.remove(message)
                    self._records.note(call.broker, message)
                    self._expected.committed(call.broker, message, call.at, had)
                    found = True
        return found
