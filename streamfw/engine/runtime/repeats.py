"""Undoes a failed call of a handler when middleware calls it again in the same transaction.

That needs a savepoint, which would cost every message a round trip. So a subscriber begins without them. When its
middleware first repeats a failed call that has used the transaction, all is rolled back and the message is handled
again, from then on with savepoints.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from streamfw.contracts.store.transactions import UnitOfWork
from streamfw.contracts.store.watch import StatementWatch
from streamfw.outcome import RELEASE, Ack, as_outcome
from streamfw.vocabulary.middleware import Call

__all__ = ["undoing_failed_calls"]


def undoing_failed_calls(handler: Call, with_middleware: Callable[[Call], Call]) -> Call:
    """Return `handler` inside its middleware."""
    saving = False

    async def inside(message: Any) -> Any:
        unit = message.unit
        if unit is None or (watch := unit.watch) is None:
            return await handler(message)
        if watch.half_done and not watch.before_call:
            watch.skipped = True
            return RELEASE
        if watch.half_done and watch.has_savepoint(watch.before_call):  # middleware may have rolled back further
            if unit.loan is not None:
                await unit.loan.forget_call()
            await _execute(unit, watch, f"rollback to savepoint {watch.before_call}")
        if saving:
            watch.before_call = f"streamfw_call_{watch.uses}"
            await _execute(unit, watch, f"savepoint {watch.before_call}")
        before, failed = (watch.uses, len(watch.steps)), True
        try:
            result = await handler(message)
            failed = not isinstance(as_outcome(result), Ack | None)
            return result
        except Ack:
            failed = False
            raise
        finally:
            watch.half_done = failed and (watch.uses, len(watch.steps)) != before

    whole = with_middleware(inside)

    async def outside(message: Any) -> Any:
        nonlocal saving
        if message.unit is None or (watch := message.unit.watch) is None:
            return await whole(message)
        watch.half_done, watch.before_call = False, ""  # of the last message in a shared transaction
        try:
            result = await whole(message)
        except Ack as raised:
            result = raised
        except Exception:
            if not watch.skipped:
                raise
        if watch.skipped:
            saving = True
            return RELEASE
        if watch.half_done and message.unit.loan is not None and isinstance(as_outcome(result), Ack | None):
            await message.unit.loan.keep_call()  # middleware has swallowed the error
        return result

    return outside


async def _execute(unit: UnitOfWork, watch: StatementWatch, sql: str) -> None:
    await unit.execute(sql, ())
    watch.note(sql)
