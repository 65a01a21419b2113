"""Lets a task clean up after one of anyio's scopes has cancelled it.

``task.cancel()`` interrupts a task once. A scope of anyio interrupts it again at every turn of the loop, so nothing
could be closed. A shield stops those repetitions. It has no effect on ``task.cancel()``.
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


class Shield:
    """A context for one task. While it is up, the scopes around it cancel nothing."""

    def __init__(self, is_up: bool = False) -> None:
        self._is_up = is_up
        self._scope: CancelScope | None = None

    def __enter__(self) -> Self:
        if self._scope is None and "anyio" in sys.modules:  # otherwise no scope exists
            from anyio import CancelScope

            self._scope = CancelScope(shield=self._is_up).__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        # anyio refuses this while an inner scope is open, such as the task group of a lifespan.
        with suppress(RuntimeError):
            if self._scope is not None:
                self._scope.__exit__(None, None, None)
            self._scope = None

    @contextmanager
    def set_aside(self, scope_around: Callable[[object], object]) -> Generator[None, None, None]:
        """Leave the shield for a block that may end in another task or scope, as that of a test's fixture does.

        If an inner scope is open, the shield stays. That scope already requires the block to end where it began.
        If the block ends in another scope, the shield stays away, because the cleanup may have to leave that scope.
        """
        outer = scope_around(self._scope)
        self.__exit__()
        try:
            yield
        finally:
            self.__enter__()
            if scope_around(self._scope) is not outer:
                self.__exit__()

    def up_if_cancelled(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Protect the remaining steps of an `ExitStack`, once a cancellation has arrived. Give it to ``push``."""
        if self._scope is not None and isinstance(error, asyncio.CancelledError):
            self._scope.shield = True
