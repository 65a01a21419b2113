"""Django's transactions for handlers that run in the thread of a blocking test, on the test's own connection.

A ``TestCase`` never commits. So a handler's transaction is a savepoint, and its ``on_commit`` hooks are called here.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from typing import TypeAlias

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from streamfw.brokerkit.store.host import Host

from .django_atomic import AtomicLoan, hooks_keep_context

log = logging.getLogger("streamfw")
Hook: TypeAlias = tuple[set[str], Callable[[], object], bool]  # its savepoints, itself, and whether it is robust


class _OfHandler(transaction.Atomic):  # type: ignore[misc]  # Django has no types
    """The block of a `SavepointLoan`."""


class SavepointLoan(AtomicLoan):
    """Make it in the test's thread."""

    def __init__(self, alias: str, host: Host) -> None:
        super().__init__(connections[alias], lambda connection: None)
        self._atomic = _OfHandler(alias, savepoint=True, durable=False)
        self._host = host
        self._hooks_of_test = len(self._connection.run_on_commit)

    def _end(self, commit: bool) -> None:
        if self._atomic not in self._connection.atomic_blocks:  # it could not be opened
            return
        hooks = _take_hooks(self._connection, self._hooks_of_test)
        self._atomic.__exit__(None if commit else Exception, None, None)
        for _, hook, robust in hooks if commit else ():
            try:
                _call(hook, robust)
            except Exception as error:  # the message stays acknowledged, as in production
                self._host.report(error, "in an on_commit hook of a transactional handler")


@contextmanager
def hooks_afterwards() -> Generator[None, None, None]:
    """Call the ``on_commit`` hooks that are registered in the block at its end, where the test's transaction would keep
    them. Also after an error, because without that transaction they would have been called already."""
    with ExitStack() as stack:
        for connection in connections.all(initialized_only=True):
            blocks = list(connection.atomic_blocks)
            if blocks and not any(isinstance(block, _OfHandler) for block in blocks):
                stack.enter_context(hooks_keep_context(connection))
                stack.callback(_call_hooks, connection, blocks, len(connection.run_on_commit))
        yield


def _call_hooks(connection: BaseDatabaseWrapper, blocks: list[transaction.Atomic], first: int) -> None:
    if connection.atomic_blocks != blocks:  # a transaction that spans several calls has begun or ended
        return
    with ExitStack() as stack:  # it goes on after an error
        for _, hook, robust in reversed(_take_hooks(connection, first)):
            stack.callback(_call, hook, robust)


def _take_hooks(connection: BaseDatabaseWrapper, first: int) -> list[Hook]:
    """Remove the hooks, so that a ``captureOnCommitCallbacks`` of the test does not call them again."""
    hooks: list[Hook] = connection.run_on_commit[first:]
    del connection.run_on_commit[first:]
    return hooks


def _call(hook: Callable[[], object], robust: bool) -> None:
    try:
        with hooks_afterwards():  # a hook may register others
            hook()
    except Exception:
        if not robust:
            raise
        log.exception("a robust on_commit hook has failed")
