"""Warns of *escapes*: effects that stay although the transaction around them is rolled back.

That transaction is a handler's, or one that the caller has opened with an ORM. Each place of the user's program gets
one warning. Nothing else changes, because the program may mean it, which it says with `outside_transaction`.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import operator
import re
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, ClassVar, Final, TypeVar
from weakref import WeakKeyDictionary, ref

from streamfw.contracts.slot import SLOT
from streamfw.contracts.store.transactions import UnitOfWork
from streamfw.unit_of_work import CURRENT_UNIT, LEFT_TRANSACTION
from streamfw.util.user_code import WAITING_CALLER, user_place

from .current import OfHandler, is_part_of
from .effects import Effect, parsed

T = TypeVar("T")
logger = logging.getLogger("streamfw")
UNJOINED: Final = (
    "pass Sessions(maker, join=True), and use only that maker's engine. Its database must be the app's broker or store"
)
_ON_PURPOSE: Final = "If you mean it, use `with streamfw.outside_transaction():`"
_FIRST_WORDS: Final = re.compile(r"""(?:\s*[\w."`]{1,99}){1,3}""")  # they name the table, and have no values
_MAY_WRITE: Final = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+(?:insert|update|delete|merge|replace|truncate|(?P<query>with))\b", re.I | re.DOTALL
)
_LONGEST: Final = 10_000  # characters of a statement that are examined
_MOST_LISTED: Final = 16  # a program may keep the objects of transactions that have ended

_warned: Final[set[str]] = set()  # the lines of a program are its bound
_OPEN: Final[ContextVar[tuple[OpenTransaction[Any], ...]]] = ContextVar("streamfw_open_transactions", default=())
# A handler must leave no context variable set, so its transactions are listed under its worker.
_OF_WORKERS: Final[WeakKeyDictionary[asyncio.Task[object], tuple[OpenTransaction[Any], ...]]] = WeakKeyDictionary()


class Warnings:
    """The setting `transaction_warnings`, of the app that was built last. The ORMs belong to the whole process."""

    are_on = True


class OpenTransaction(ref[T]):
    """A weak reference to the transaction of an ORM. Every session makes one, so only a publish examines it.

    `using`: what a publish should pass.
    """

    using: ClassVar[str]
    task: ref[asyncio.Task[object]] | None = None

    def has_open_writes(self, transaction: T, /) -> bool:
        """Return whether a rollback is still possible, and would undo something."""
        raise NotImplementedError

    def enter(self) -> None:
        """Note that the calling code runs in it."""
        if CURRENT_UNIT.get(None) is not None:
            return
        task = asyncio.current_task() if asyncio._get_running_loop() else None
        worker = None
        if task is not None:
            self.task = ref(task)
            if (slot := SLOT.get(None)) is not None and slot.task is task:
                worker = task
        listed = _OPEN.get() if worker is None else _OF_WORKERS.get(worker, ())
        alive = filter(operator.call, listed[-_MOST_LISTED:])
        around = (*filter(self.__ne__, alive), self)
        if worker is None:
            _OPEN.set(around)
        else:
            _OF_WORKERS[worker] = around


def is_write(sql: str) -> bool:
    """Return whether the start of a statement shows that it writes. A function or procedure may only read."""
    found = _MAY_WRITE.match(sql, 0, _LONGEST)
    if found is None:
        return False
    if found["query"]:
        return len(sql) <= _LONGEST and parsed(sql).effect is Effect.WRITE
    return True


def _written_transaction() -> OpenTransaction[Any] | None:
    """Return an open transaction around the caller, if one has written."""
    slot = SLOT.get(None)
    listed = _OPEN.get() if slot is None else _OPEN.get() + _OF_WORKERS.get(slot.task, ())
    for entry in listed:
        if (transaction := entry()) is not None and entry.has_open_writes(transaction):
            return entry
    return None


@contextmanager
def blocking_caller() -> Generator[None, None, None]:
    """Let a call that this thread hands to an event loop see the thread's stack."""
    frame = inspect.currentframe()
    token = WAITING_CALLER.set(frame and frame.f_back and frame.f_back.f_back)
    del frame
    try:
        yield
    finally:
        WAITING_CALLER.reset(token)


def may_escape() -> bool:
    """Return False if the caller is surely in no transaction. It is quick, because every publish asks."""
    if not Warnings.are_on:
        return False
    return CURRENT_UNIT.get(None) is not None or _OPEN.get() != () or SLOT.get(None) is not None


def note_effect(what: str, remedy: str = "pass using=current_transaction()") -> None:
    """Note an effect without ``using=`` that no transaction takes. `remedy` is for a transactional handler."""
    if CURRENT_UNIT.get(None) is not None:
        warn_in_handler(what, remedy)
        return
    written = _written_transaction()
    if written is None or LEFT_TRANSACTION.get(None) is not None or not Warnings.are_on:
        return
    place = user_place(written.task() if written.task else None) or "the program"
    text = (
        f"{what} is not part of the open database transaction, so it takes effect at once, and stays after a rollback"
    )
    _warn_of_escape(place, text, f"pass using={written.using}, or make the call after the commit")


def note_using(what: str, using: object) -> None:
    """Note an effect in the transaction of ``using=``, which may be another than the handler's."""
    unit = CURRENT_UNIT.get(None)
    if unit is None or isinstance(using, OfHandler) or is_part_of(unit, using):
        return
    if hasattr(using, "vendor"):
        warn_in_handler(f"{what} on Django's connection", django_remedy(unit, using))
    else:
        warn_in_handler(f"{what} on another connection", f"leave out using=, or {UNJOINED}")


def django_remedy(unit: UnitOfWork, connection: object) -> str:
    """Return the remedy for a connection of Django that is not in the handler's transaction."""
    alias = None if unit.loan is None else getattr(unit.loan.handle(), "alias", None)
    if alias is None:
        return "make it a `def` handler without a session, which runs in atomic() of the broker's database"
    if alias == getattr(connection, "alias", None):
        return "do it in the handler's own thread"
    return f"its atomic() covers only the alias {alias!r}, so use that one, or do it in transaction.on_commit()"


def warn_in_handler(what: str, remedy: str, sql: str = "") -> None:
    """Warn of an effect outside the transaction of the calling handler, if there is one."""
    unit = CURRENT_UNIT.get(None)
    if unit is None or unit._subscriber is None or not Warnings.are_on:
        return
    slot = SLOT.get(None)
    place = user_place(None if slot is None else slot.task) or unit._subscriber
    words = _FIRST_WORDS.match(sql)
    shown = "" if words is None else f" ({words[0].strip()!r})"
    text = f"a handler makes {what} outside of its transaction{shown}, so that can stay although the handler fails"
    _warn_of_escape(place, text, remedy)


def _warn_of_escape(place: str, text: str, remedy: str) -> None:
    warn_once(place, f"{text}: {remedy}. {_ON_PURPOSE}")


def warn_once(place: str, text: str) -> None:
    """Log a warning, unless this place has had one."""
    if place not in _warned:
        _warned.add(place)
        logger.warning("%s: %s", place, text)
