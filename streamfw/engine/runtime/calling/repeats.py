"""Undoes a failed call when middleware calls ``call_next`` again in the same transaction.

That needs a savepoint, which would cost every message a round trip. So each middleware begins without them. When it
first repeats a failed call that has used the transaction, all is rolled back and the message is handled again, from
then on with savepoints.

A savepoint cannot undo just one of several calls that overlap. So the message is handled again in that case too, and
from then on the calls of that middleware take turns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextvars import ContextVar
from itertools import compress
from typing import Final, NamedTuple

from streamfw.contracts.store.sql import Undo
from streamfw.contracts.store.transactions import UnitOfWork
from streamfw.contracts.store.watch import StatementWatch
from streamfw.message import Message, MessageBatch
from streamfw.outcome.asking import before_middleware, messages_of, note_called, note_undone, said_successes
from streamfw.outcome.reading import MAY_SUCCEED
from streamfw.unit_of_work import current_unit
from streamfw.vocabulary.dropped_outcomes import is_ours
from streamfw.vocabulary.middleware import Middleware, Next

from .second_look import Refused, refuse

_GIVEN_UP: Final = "another call of this middleware has failed"


def undoing_failed_calls(layers: Sequence[Middleware]) -> list[Middleware]:
    """Return `layers` with two of our own around each of the user's."""
    guarded: list[Middleware] = []
    guard = None
    for layer in layers:
        if is_ours(layer):
            guarded.append(layer)
        else:
            guard = _Guard(guard)
            guarded += [guard.outside, layer, guard.inside]
    return guarded


class _Failure(NamedTuple):
    """A failed call that has used the transaction. `successes`: the messages that it has not failed."""

    savepoint: str | None
    calls_of_orm: int
    successes: list[Message]
    before_undo: Undo | None


class _Calls:
    """The calls that one middleware makes for one message or batch."""

    def __init__(self, unit: UnitOfWork, watch: StatementWatch, take_turns: bool) -> None:
        self._unit = unit
        self._watch = watch
        self.failure: _Failure | None = None
        self.turn = asyncio.Lock() if take_turns else None
        self.running = 0
        self.have_overlapped = False
        self.are_given_up = False

    async def call(self, given: Message | MessageBatch, call_next: Next, saving: bool) -> object:
        if self.failure is not None:
            await self._undo(self.failure)
        note_called(messages_of(given))
        savepoint = None
        if saving or self._unit._cheap_savepoints or not self._unit._is_of_database:
            savepoint = f"streamfw_call_{self._watch.uses}"
            await self._execute(f"savepoint {savepoint}")
        before_undo = None if self._unit.loan is None else self._unit.loan._begin_call()
        before = self._uses()
        calls_before = self._calls_of_orm()
        said = [False] * len(messages_of(given))
        try:
            result = await call_next(given)
            said = said_successes(given, before_middleware(given, result))
            return result
        except MAY_SUCCEED as raised:
            said = said_successes(given, raised)
            raise
        finally:
            if savepoint is not None:
                self._unit._end_call()
            may_have_written = savepoint is not None or any(said) or self._uses() != before
            if not all(said) and may_have_written:
                successes = list(compress(messages_of(given), said))
                self.failure = _Failure(savepoint, self._calls_of_orm() - calls_before, successes, before_undo)

    async def keep(self) -> None:
        """Prepare the commit, although the middleware may have swallowed a failure."""
        loan = self._unit.loan
        if self.failure is None or not self.failure.calls_of_orm or loan is None:
            return
        await loan.keep_call()
        if self.failure.successes:
            await loan.flush_call()

    async def give_up(self) -> None:
        """Wait for the calls that `gather` has left running, or they would write after the rollback."""
        self.are_given_up = True
        while self.running:  # noqa: ASYNC110 - rarely, and an event would cost every message
            await asyncio.sleep(0.01)

    async def _undo(self, failure: _Failure) -> None:
        self.failure = None
        note_undone(failure.successes)
        if failure.before_undo is not None:
            await failure.before_undo()
        if failure.savepoint is None or not self._watch.has_savepoint(failure.savepoint):
            return  # The middleware has rolled back further.
        if (loan := self._unit.loan) is not None:
            for _ in range(failure.calls_of_orm):
                loan.calls -= 1
                await loan.forget_call()
        await self._execute(f"rollback to savepoint {failure.savepoint}")

    async def _execute(self, sql: str) -> None:
        await self._unit.execute(sql, ())
        self._watch.note(sql)

    def _uses(self) -> tuple[int, int]:
        return self._watch.uses, len(self._watch.steps)

    def _calls_of_orm(self) -> int:
        return 0 if self._unit.loan is None else self._unit.loan.calls


class _Guard:
    """The two layers around one middleware of one subscriber."""

    def __init__(self, outer: _Guard | None) -> None:
        self._lineage: list[_Guard] = [self] if outer is None else [self, *outer._lineage]
        self._saving = False
        self._taking_turns = False
        self._calls: ContextVar[_Calls] = ContextVar("streamfw_calls")

    async def outside(self, given: Message | MessageBatch, call_next: Next) -> object:
        unit = current_unit()
        if unit is None or unit.watch is None:
            return await call_next(given)
        calls = _Calls(unit, unit.watch, self._taking_turns)
        token = self._calls.set(calls)
        try:
            result = await call_next(given)
        except (Exception, Refused) as raised:
            if isinstance(raised, MAY_SUCCEED) and all(said_successes(given, raised)):
                await calls.keep()
            elif calls.have_overlapped or calls.turn is not None:
                await calls.give_up()
            raise
        finally:
            self._calls.reset(token)
        if all(said_successes(given, before_middleware(given, result))):
            await calls.keep()
        return result

    async def inside(self, given: Message | MessageBatch, call_next: Next) -> object:
        calls = self._calls.get(None)
        if calls is None:
            return await call_next(given)
        if calls.turn is not None:
            await calls.turn.acquire()
        calls.running += 1
        calls.have_overlapped |= calls.running > 1
        try:
            if calls.are_given_up:
                raise Refused(_GIVEN_UP)
            if calls.failure is not None:
                self._refuse_unless_undoable(calls.failure)
            return await calls.call(given, call_next, self._saving)
        finally:
            calls.running -= 1
            if calls.turn is not None:
                calls.turn.release()

    def _refuse_unless_undoable(self, failure: _Failure) -> None:
        is_undoable = failure.savepoint is not None
        for guard in self._lineage:
            calls = guard._calls.get(None)
            if calls is None or not calls.have_overlapped:
                continue
            if calls.are_given_up:  # the worker may have another message by now
                raise Refused(_GIVEN_UP)
            calls.are_given_up = True
            guard._taking_turns = True
            is_undoable = False
        if not is_undoable:
            self._saving = True
            refuse()
