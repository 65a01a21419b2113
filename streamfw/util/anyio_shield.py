"""Lets a task clean up after one of anyio's scopes has cancelled it.

``task.cancel()`` interrupts a task once. A scope of anyio interrupts it again at every iteration of the event loop, so
nothing could be closed. A shield stops those repetitions. It has no effect on ``task.cancel()``.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from anyio import CancelScope


class AnyioShield:
    """A context manager for one task. While the shield is active, the anyio scopes around it cancel nothing."""

    def __init__(self, is_active: bool = False) -> None:
        self._starts_active = is_active
        self._scope: CancelScope | None = None

    def __enter__(self) -> Self:
        if self._scope is None and "anyio" in sys.modules:  # otherwise no scope exists
            from anyio import CancelScope

            self._scope = CancelScope(shield=self._starts_active).__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        # anyio refuses this while an inner scope is open, such as the task group of a lifespan.
        with suppress(RuntimeError):
            if self._scope is not None:
                self._scope.__exit__(None, None, None)
            self._scope = None

    @contextmanager
    def suspend(self, scope_around: Callable[[object], object]) -> Generator[None, None, None]:
        """Leave the shield for a block that may end in another task or scope, as that of a test's fixture does.

        `scope_around` returns the parent of a scope. If an inner scope is open, the shield stays. That scope already
        requires the block to end where it began. If the block ends in another scope, the shield is not entered again,
        because the cleanup may have to leave that scope.
        """
        outer = scope_around(self._scope)
        self.__exit__()
        try:
            yield
        finally:
            self.__enter__()
            if scope_around(self._scope) is not outer:
                self.__exit__()

    def activate_if_cancelled(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Protect the remaining steps of an `ExitStack`, once a cancellation has arrived. Give it to ``push``."""
        if self._scope is not None and isinstance(error, asyncio.CancelledError):
            self._scope.shield = True
