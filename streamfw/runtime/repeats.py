"""Undoes a failed call of a handler when middleware goes on in its transaction.

Middleware may call the handler again, or swallow its error. Then the failed call needs a savepoint, which would cost
every message a round trip. So a subscriber begins without them. When its middleware first goes on after a failed call
that has used the transaction, all is rolled back and the message is handled again, from then on with savepoints.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from streamfw.errors import BrokerError
from streamfw.middleware import Call
from streamfw.outcome import RELEASE, Ack, as_outcome
from streamfw.store.transactions import UnitOfWork

__all__ = ["undoing_failed_calls"]

_SAVEPOINT: Final = "savepoint streamfw_call"


def undoing_failed_calls(handler: Call, with_middleware: Callable[[Call], Call]) -> Call:
    """Return `handler` inside its middleware."""
    saving = False

    async def inside(message: Any) -> Any:
        unit = message.unit
        if unit is None or (watch := unit.watch) is None:
            return await handler(message)
        if watch.half_done:
            watch.skipped = True
            return RELEASE
        if saved := saving:
            await _execute(unit, _SAVEPOINT)
        before, failed = (watch.uses, len(watch.steps)), True
        try:
            result = await handler(message)
            failed = not isinstance(as_outcome(result), Ack | None)
            return result
        except Ack:
            failed = False
            raise
        finally:
            if failed and saved:
                await _undo(unit)
            elif failed:
                watch.half_done = (watch.uses, len(watch.steps)) != before

    whole = with_middleware(inside)

    async def outside(message: Any) -> Any:
        nonlocal saving
        if message.unit is None or (watch := message.unit.watch) is None:
            return await whole(message)
        try:
            result = await whole(message)
        except Exception as error:
            if not (watch.skipped or isinstance(error, Ack)):
                raise
            result = error
        if watch.skipped or (watch.half_done and isinstance(as_outcome(result), Ack | None)):
            saving = True
            return RELEASE
        return result

    return outside


async def _execute(unit: UnitOfWork, sql: str) -> None:
    assert unit.watch is not None
    await unit.execute(sql, ())
    unit.watch.note(sql)


async def _undo(unit: UnitOfWork) -> None:
    with suppress(BrokerError):  # the transaction has ended, so nothing of it can be committed
        if unit.loan is not None:
            await unit.loan.forget_call()
        await _execute(unit, f"rollback to {_SAVEPOINT}")
