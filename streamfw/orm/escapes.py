"""Warns of *escapes*: effects that stay although the transaction around them is rolled back.

For example, a view writes an order in a transaction, and publishes a message without ``using=``. If the transaction
then rolls back, the message is still sent. The transaction can be of two kinds:

- A handler's transaction, which is in `CURRENT_UNIT`.
- A transaction that the program has opened with an ORM. `django_escapes` and `sqlalchemy_escapes` register those as an
  `OpenTransaction`.

Publishers call `check_effect` or `check_using`, and the two ORM modules call `warn_in_handler` for writes. Each line of
the user's program gets one warning. Nothing else changes, because the program may mean it. It can silence the warning
with `outside_transaction`.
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

from streamfw.contracts.store.transactions import UnitOfWork
from streamfw.contracts.worker_state import CURRENT_WORKER
from streamfw.unit_of_work import CURRENT_UNIT, LEFT_TRANSACTION
from streamfw.util.user_code import WAITING_CALLER, user_code_location

from .current import HandlerTransaction, is_part_of
from .statement_effects import Effect, parse_statement

T = TypeVar("T")
logger = logging.getLogger("streamfw")
JOIN_REMEDY: Final = (
    "pass Sessions(maker, join=True), and use only that maker's engine. Its database must be the app's broker or store"
)
_HINT_IF_INTENDED: Final = "If you mean it, use `with streamfw.outside_transaction():`"
# The first three words of a statement. They name the table, and contain no values.
_FIRST_WORDS: Final = re.compile(r"""(?:\s*[\w."`]{1,99}){1,3}""")
# Skips white space and comments, and matches a verb that writes. The group `query` matches `with`, which may only read.
_MAY_WRITE: Final = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+(?:insert|update|delete|merge|replace|truncate|(?P<query>with))\b", re.I | re.DOTALL
)
_MAX_EXAMINED_LENGTH: Final = 10_000  # characters of a statement that are examined
_MAX_TRACKED_TRANSACTIONS: Final = 16  # a program may keep the objects of transactions that have ended

# The places that have had a warning. The size of the user's program limits their number.
_warned: Final[set[str]] = set()
# The ORM transactions that the calling code may be in, the newest last.
_OPEN_TRANSACTIONS: Final[ContextVar[tuple[OpenTransaction[Any], ...]]] = ContextVar(
    "streamfw_open_transactions", default=()
)
# The same for handlers without a transaction of their own. A handler must leave no context variable set, so these are
# listed under its worker's task.
_OPEN_BY_WORKER: Final[WeakKeyDictionary[asyncio.Task[object], tuple[OpenTransaction[Any], ...]]] = WeakKeyDictionary()


class Warnings:
    """Holds the setting `transaction_warnings` of the app that was built last.

    It is global, because the hooks in the ORMs apply to the whole process.
    """

    are_on = True


class OpenTransaction(ref[T]):
    """A weak reference to the transaction of an ORM.

    Every session creates one, so creating it must be cheap. Only a publish examines it, with `has_open_writes`.

    - `using`: the value that the warning recommends for ``using=``.
    - `task`: the task that has called `register`, if any.
    """

    using: ClassVar[str]
    task: ref[asyncio.Task[object]] | None = None

    def has_open_writes(self, transaction: T, /) -> bool:
        """Return whether a rollback is still possible, and would undo something."""
        raise NotImplementedError

    def register(self) -> None:
        """Record that the calling code runs in this transaction. Does nothing inside a transactional handler."""
        if CURRENT_UNIT.get(None) is not None:
            return
        task = asyncio.current_task() if asyncio._get_running_loop() else None
        worker_task = None
        if task is not None:
            self.task = ref(task)
            if (worker_state := CURRENT_WORKER.get(None)) is not None and worker_state.task is task:
                worker_task = task
        registered = _OPEN_TRANSACTIONS.get() if worker_task is None else _OPEN_BY_WORKER.get(worker_task, ())
        # Calling a weak reference returns None once its transaction is freed.
        alive = filter(operator.call, registered[-_MAX_TRACKED_TRANSACTIONS:])
        updated = (*filter(self.__ne__, alive), self)  # this entry comes last, and only once
        if worker_task is None:
            _OPEN_TRANSACTIONS.set(updated)
        else:
            _OPEN_BY_WORKER[worker_task] = updated


def is_write(sql: str) -> bool:
    """Return whether the start of a statement shows that it writes.

    A call of a function or procedure does not count, because it may only read.
    """
    match = _MAY_WRITE.match(sql, 0, _MAX_EXAMINED_LENGTH)
    if match is None:
        return False
    if match["query"]:
        return len(sql) <= _MAX_EXAMINED_LENGTH and parse_statement(sql).effect is Effect.WRITE
    return True


def _find_written_transaction() -> OpenTransaction[Any] | None:
    """Return an open transaction around the caller, if one has written."""
    worker_state = CURRENT_WORKER.get(None)
    registered = (
        _OPEN_TRANSACTIONS.get()
        if worker_state is None
        else _OPEN_TRANSACTIONS.get() + _OPEN_BY_WORKER.get(worker_state.task, ())
    )
    for entry in registered:
        if (transaction := entry()) is not None and entry.has_open_writes(transaction):
            return entry
    return None


@contextmanager
def expose_caller_stack() -> Generator[None, None, None]:
    """Let a call that this thread hands to an event loop see the thread's stack, so that warnings name its line."""
    frame = inspect.currentframe()
    token = WAITING_CALLER.set(frame and frame.f_back and frame.f_back.f_back)  # skip this generator and `__enter__`
    del frame
    try:
        yield
    finally:
        WAITING_CALLER.reset(token)


def may_escape() -> bool:
    """Return False if the caller is surely in no transaction. It is quick, because every publish calls it."""
    if not Warnings.are_on:
        return False
    return CURRENT_UNIT.get(None) is not None or _OPEN_TRANSACTIONS.get() != () or CURRENT_WORKER.get(None) is not None


def check_effect(action: str, remedy: str = "pass using=current_transaction()") -> None:
    """Warn if an effect without ``using=``, such as a publish, happens inside a transaction that does not include it.

    `action` names the effect in the warning. `remedy` is the advice for a transactional handler.
    """
    if CURRENT_UNIT.get(None) is not None:
        warn_in_handler(action, remedy)
        return
    open_transaction = _find_written_transaction()
    # `LEFT_TRANSACTION` is set inside `outside_transaction()`.
    if open_transaction is None or LEFT_TRANSACTION.get(None) is not None or not Warnings.are_on:
        return
    place = user_code_location(open_transaction.task() if open_transaction.task else None) or "the program"
    text = (
        f"{action} is not part of the open database transaction, so it takes effect at once, and stays after a rollback"
    )
    _warn_of_escape(place, text, f"pass using={open_transaction.using}, or make the call after the commit")


def check_using(action: str, using: object) -> None:
    """Warn if a transactional handler passes, as ``using=``, a connection that is not part of its transaction."""
    unit = CURRENT_UNIT.get(None)
    if unit is None or isinstance(using, HandlerTransaction) or is_part_of(unit, using):
        return
    if hasattr(using, "vendor"):  # a connection of Django
        warn_in_handler(f"{action} on Django's connection", django_remedy(unit, using))
    else:
        warn_in_handler(f"{action} on another connection", f"leave out using=, or {JOIN_REMEDY}")


def django_remedy(unit: UnitOfWork, connection: object) -> str:
    """Return the remedy for a connection of Django that is not in the handler's transaction."""
    alias = None if unit.loan is None else getattr(unit.loan.handle(), "alias", None)
    if alias is None:
        return "make it a `def` handler without a session, which runs in atomic() of the broker's database"
    if alias == getattr(connection, "alias", None):
        return "do it in the handler's own thread"
    return f"its atomic() covers only the alias {alias!r}, so use that one, or do it in transaction.on_commit()"


def warn_in_handler(action: str, remedy: str, sql: str = "") -> None:
    """Warn of an effect outside the transaction of the calling handler, if there is one."""
    unit = CURRENT_UNIT.get(None)
    if unit is None or unit._subscriber is None or not Warnings.are_on:
        return
    worker_state = CURRENT_WORKER.get(None)
    place = user_code_location(None if worker_state is None else worker_state.task) or unit._subscriber
    first_words = _FIRST_WORDS.match(sql)
    sql_excerpt = "" if first_words is None else f" ({first_words[0].strip()!r})"
    text = (
        f"a handler makes {action} outside of its transaction{sql_excerpt}, so that can stay although the handler fails"
    )
    _warn_of_escape(place, text, remedy)


def _warn_of_escape(place: str, text: str, remedy: str) -> None:
    warn_once(place, f"{text}: {remedy}. {_HINT_IF_INTENDED}")


def warn_once(place: str, text: str) -> None:
    """Log a warning, unless this place has had one."""
    if place not in _warned:
        _warned.add(place)
        logger.warning("%s: %s", place, text)
