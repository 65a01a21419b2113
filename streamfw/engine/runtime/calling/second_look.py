"""Keeps a message from its handler if this process has lost it on the way there.

Theory of operation
    A worker looks at a message when it takes it. Middleware, an inbox, a limit, a transaction, providers and the wait
    for a thread or a child process come after that, and the process may be suspended in any of them. So a subscriber
    with such a step looks a second time, as the last step before each call of its handler. Other subscribers do not.

    A failed look raises `Refused` through the middleware. It is no `Exception`, so middleware that catches or repeats
    failures lets it pass, and providers roll back. The worker's slot also remembers the refusal. So whatever middleware
    returns or raises instead, `refusable` makes `NotYet` of it, which uses no attempt and commits nothing. A lost
    message is then forgotten. Any other message, such as the rest of a batch, starts again from the outermost layer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from functools import wraps
from typing import Final, NoReturn

from streamfw.contracts.slot import SLOT, Slot
from streamfw.errors.endings import ends_app
from streamfw.outcome import NotYet
from streamfw.vocabulary.middleware import Call

_ANSWER: Final = 1.0  # seconds that a thread waits for the event loop to check the claims


class Refused(BaseException):
    """The handler was not called, because its message may belong to another process by now."""


def look() -> None:
    """Raise `Refused` unless the handler of the current worker may begin. Call it in the event loop."""
    if (slot := SLOT.get(None)) is not None:
        if slot.pool.must_check(slot):
            slot.pool.check(slot)
        _decide(slot)


def look_from_thread() -> None:
    """Do the same in a handler's thread. A source is not thread-safe, so the event loop checks the claims."""
    if (slot := SLOT.get(None)) is not None:
        if slot.pool.must_check(slot) and not _checked_by_loop(slot):
            slot.refuse()
        _decide(slot)


def _checked_by_loop(slot: Slot) -> bool:
    checked: Future[None] = Future()

    def check() -> None:
        slot.pool.check(slot)
        checked.set_result(None)

    slot.task.get_loop().call_soon_threadsafe(check)
    try:
        checked.result(_ANSWER)
    except TimeoutError:
        return False
    return True


def _decide(slot: Slot) -> None:
    if slot.phase == "refused" or not slot.pool.is_sure(slot):
        slot.refuse()
        raise Refused(f"message {slot.shown_ids(3)} may belong to another process by now, so its handler is not called")
    slot.handle()


def looking(handler: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[object]]:
    """Return an `async def` handler with the look. Middleware may await the call long after it has made it."""

    @wraps(handler, updated=())
    async def call(*args: object, **kwargs: object) -> object:
        if (slot := SLOT.get(None)) is not None:
            # The common case of `look` for a single message, without its four calls.
            claims = slot.pool
            is_current = claims.shelf is None and slot.clock() <= claims.unchecked_until
            if is_current and slot.phase == "preparing" and not getattr(slot.message, "lost", True):
                slot.handle()
            else:
                look()
        return await handler(*args, **kwargs)

    return call


def looking_from_thread(handler: Callable[..., object]) -> Callable[..., object]:
    """Return a `def` handler with the look."""

    @wraps(handler, updated=())
    def call(*args: object, **kwargs: object) -> object:
        look_from_thread()
        return handler(*args, **kwargs)

    return call


def refusable(call: Call) -> Call:
    """Return `call`, a handler in its middleware, so that it returns `NotYet` after a refusal."""

    async def call_unless_refused(message: object) -> object:
        slot = SLOT.get(None)
        if slot is None:
            return await call(message)
        slot.prepare()
        try:
            result = await call(message)
        except BaseException as error:
            if slot.phase != "refused" or isinstance(error, asyncio.CancelledError | GeneratorExit) or ends_app(error):
                raise
            return NotYet(0.0)
        finally:
            slot.handle()
        return NotYet(0.0) if slot.phase == "refused" else result

    return call_unless_refused


def refuse() -> NoReturn:
    """Refuse the current call for another reason."""
    SLOT.get().refuse()
    raise Refused("the transaction is rolled back, and its messages are handled again")
