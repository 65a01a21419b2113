"""Runs handlers in a transaction that also settles their message."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import cache, lru_cache
from typing import Any, TypeAlias

from streamfw.broker import Source, UnitOfWork
from streamfw.brokerkit.store.conflicts import is_conflict
from streamfw.contracts.slot import SLOT
from streamfw.contracts.store.sql import Lender
from streamfw.contracts.store.transactions import Terms
from streamfw.errors import BrokerError, BrokerRefused, PartialFailure, SettleError
from streamfw.errors.commits import error_of_handler
from streamfw.observe.logs import about
from streamfw.outcome import ACK, RELEASE, SETTLED, Ack, NotBegun, NotYet, Outcome, as_outcome
from streamfw.unit_of_work import CURRENT_STEPS, CURRENT_UNIT, Steps
from streamfw.util.printable import one_line
from streamfw.vocabulary.middleware import Call

__all__ = ["in_transaction", "transactional"]

logger = logging.getLogger("streamfw")
Begin: TypeAlias = Callable[[Sequence[Any]], AbstractAsyncContextManager[UnitOfWork]]
TOO_OFTEN = 3  # broken transactions of one message
CONFLICTS = 100  # the same for conflicts with other transactions
_NOTHING_FAILED = (
    "a PartialFailure has rolled back a transactional batch, but names no failed element. To commit the batch, return. "
    "To discard an element, give it Drop()"
)
_OWN_COMMIT = (
    "%s: its handler says begin or commit, which does nothing: its writes are committed with the end of its message. "
    "Remove that, or use a savepoint"
)


def transactional(call: Call, source: Callable[[], Source], batch: bool) -> Call:
    """Return `call` inside `Source.transaction`. An acknowledgement is settled in the transaction. Any other outcome
    rolls it back, and is settled as usual. A batch has one outcome; see `in_transaction`."""
    return in_transaction(call, lambda deliveries: source().transaction(deliveries), batch, SETTLED)


def in_transaction(
    call: Call,
    begin: Begin,
    batch: bool,
    after: Outcome,
    marks: Callable[[Sequence[Any], Steps], object] | None = None,
    lender: Lender | None = None,
    shared: bool = False,
    chains: bool = False,
    where: str = "a subscriber",
) -> Call:
    """Return `call` inside the transaction that `begin` returns for some deliveries. An acknowledgement commits it, and
    has the outcome `after`. Any other outcome rolls it back. The steps of `after_commit` run when it has been left.
    For `marks`, `lender` and `shared`, see `Terms`. `chains`: see `UnitOfWork.following`.

    Only errors that the handler raised or caused are failures of the message:

    - If the transaction cannot be opened, the handler does not run. The outcome is `NotBegun`. The message is retried
      after a pause, and no attempt is counted, however long the server is away. The wait for a transaction does not
      count for the handler's timeout.
    - If the connection breaks, the message is handled again, and no attempt is counted. If the transaction was
      committed after all, the retry finds that the message is gone.
    - The same holds after a serialization failure, and after a cached statement was outdated by a migration.
    - If a deferred constraint refuses the commit, the handler has failed with the error of its ORM or driver.
    """

    broken, conflicts = _Broken(TOO_OFTEN), _Broken(CONFLICTS)

    @cache
    def warn_once() -> None:
        logger.warning(_OWN_COMMIT, where)

    async def call_in_transaction(message: Any) -> Any:
        if message.unit is not None:  # a shared transaction, which its worker ends
            return _one_outcome(await _result(call, message), batch)
        deliveries: Sequence[Any] = message.messages if batch else (message,)
        failure: BaseException | None = None
        began = committed = False
        steps = Steps()
        if (worker := SLOT.get(None)) is not None:
            worker.wait()
        try:
            entered = begin(deliveries)
            if (marks or lender or shared) and isinstance(entered, UnitOfWork):
                entered.terms = Terms(marks and marks(deliveries, steps), lender, shared)
            async with entered as unit:
                began = True
                if worker is not None:
                    if worker.deadline and worker.waited_too_long():
                        return NotYet(0.0)
                    worker.begin(in_thread=False)
                message.unit = unit
                if unit.watch is not None:
                    unit.watch.steps, unit.watch.on_own_commit = steps.waiting, warn_once
                token, steps_token = CURRENT_UNIT.set(unit), CURRENT_STEPS.set(steps)
                try:
                    outcome = _one_outcome(await _result(call, message), batch)
                except BaseException as error:
                    failure = error
                    raise
                finally:
                    message.unit = None
                    CURRENT_UNIT.reset(token)
                    CURRENT_STEPS.reset(steps_token)
                if outcome is not ACK:
                    return outcome  # leaving without finish rolls back
                if worker is not None:
                    worker.committing = True
                if chains and not steps.waiting and message.lane is None:
                    slot = SLOT.get()
                    unit.following = slot.reserve(slot)
                await unit.finish(ACK)
            committed = failure is None  # some transactions commit only when they are left
        except PartialFailure as partial:
            # Everything was rolled back, so no message of the batch may be acknowledged.
            failed = _failed_elements(partial)
            if not failed:
                raise TypeError(_NOTHING_FAILED) from partial
            if worker is not None and batch and not shared:
                worker.failed_elements = failed
            raise failed[min(failed)] from partial
        except SettleError as error:
            if error is failure:
                raise
            logger.warning("%s; its transaction was rolled back", error, extra=about(error.delivery))
            error.delivery.lost = True
            return RELEASE  # the other messages of a batch are still ours
        except Exception as error:
            if not began and isinstance(error, BrokerError) and not is_conflict(error):
                return NotBegun(error)
            if not shared and is_conflict(error):
                if conflicts.again(deliveries[0].message_id):
                    raise
                logger.debug("a transaction is repeated after a conflict", extra=about(deliveries[0]))
                return RELEASE
            if error is failure or shared or not isinstance(error, BrokerError):
                raise
            if error.of_data:
                own = error_of_handler(error, unit.loan.own_error if unit.loan else None)
                raise own from own.__cause__
            if not error.transient or isinstance(error, BrokerRefused):  # an unknown refusal is both
                raise
            first = deliveries[0]
            identity = one_line(first.message_id)
            logger.warning("the transaction of message %s broke: %s", identity, error, extra=about(first))
            if not broken.again(first.message_id):
                return RELEASE
            raise  # so often in a row that the handler must be the cause
        finally:
            failure = None  # no cycle through this frame
            steps.committed = committed
            try:
                if steps.waiting:
                    await steps.run(SLOT.get().restart if shared and committed else None)
            finally:
                if worker is not None:
                    worker.committing = False
        return after

    return call_in_transaction


class _Broken:
    """Counts consecutive broken transactions per message."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._counts: dict[str, int] = {}

    def again(self, message_id: str) -> bool:
        """Count one. Return whether there were too many to blame the server."""
        if len(self._counts) > 1000:  # a server outage breaks many, once each
            self._counts.clear()
        count = self._counts.get(message_id, 0) + 1
        if count >= self._most:
            self._counts.pop(message_id, None)
            return True
        self._counts[message_id] = count
        return False


async def _result(call: Call, message: Any) -> Any:
    """Return the handler's result, or the outcome that it raised. Both mean the same, so an `Ack` commits either
    way."""
    try:
        return await call(message)
    except Outcome as raised:
        return raised


def _one_outcome(result: Any, batch: bool) -> Outcome:
    """Return the outcome for the transaction. The worker applies the failure policy later."""
    if result is None:
        return ACK
    outcome = as_outcome(result)
    if outcome is None and batch:
        raise TypeError("a transactional batch has one outcome: return nothing or one, or raise")
    if outcome is None and isinstance(result, BaseException):
        _warn_of_returned_error(SLOT.get().subscriber if SLOT.get(None) else "a subscriber", type(result).__name__)
    return ACK if outcome is None or isinstance(outcome, Ack) else outcome


@lru_cache(maxsize=256)
def _warn_of_returned_error(where: str, error_type: str) -> None:
    text = "%s: its handler returned a %s, so its transaction commits and the message is acknowledged: raise the error"
    logger.warning(f"{text} (logged once)", where, error_type)


def _failed_elements(partial: PartialFailure) -> dict[int, BaseException]:
    """Return the errors by their indices. An element with `Ack` has not failed, so its writes are still to be made."""
    return {
        index: error
        for index, error in partial.errors.items()
        if isinstance(error, BaseException) and not isinstance(error, Ack)
    }
