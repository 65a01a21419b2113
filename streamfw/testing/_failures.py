"""Errors of handlers, until the test has seen them."""

from __future__ import annotations

import re
from collections.abc import Generator
from contextlib import contextmanager
from typing import TypeVar, cast

E = TypeVar("E", bound=BaseException)


def _without_worker(error: BaseException) -> BaseException:
    """Remove streamfw's frames from the beginning of a traceback. unittest's ``assertRaises`` clears all its frames,
    which would close the coroutine of a worker that still runs."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_globals.get("__name__", "").startswith("streamfw."):
        trace = trace.tb_next
    return error.with_traceback(trace)


class _Expectation:
    def __init__(self, kinds: type[BaseException] | tuple[type[BaseException], ...], match: str | None) -> None:
        self.kinds = kinds
        self.pattern = match
        self.found: list[BaseException] = []

    def takes(self, error: BaseException) -> bool:
        fits = isinstance(error, self.kinds) and (self.pattern is None or re.search(self.pattern, str(error)))
        if fits:
            self.found.append(error)
        return bool(fits)

    def __str__(self) -> str:
        kinds = self.kinds if isinstance(self.kinds, tuple) else (self.kinds,)
        names = " or ".join(kind.__name__ for kind in kinds)
        return names if self.pattern is None else f"{names} matching {self.pattern!r}"


class Failures:
    """Errors that were not expected wait here to be raised. With `keep` False they are dropped."""

    def __init__(self, keep: bool, a_settle: str) -> None:
        self._keep = keep
        self._a_settle = a_settle
        self._pending: list[BaseException] = []
        self._expected: list[_Expectation] = []

    def add(self, error: BaseException, note: str) -> None:
        """Note that a handler raised `error`. `note`: which handler and message."""
        if note not in getattr(error, "__notes__", ()):
            error.add_note(note)
        if any(expectation.takes(error) for expectation in reversed(self._expected)):
            return
        if self._keep and not any(error is one for one in self._pending):
            self._pending.append(error)

    @property
    def pending(self) -> bool:
        return bool(self._pending)

    def take(self) -> list[BaseException]:
        """Return the waiting errors, which are seen now."""
        pending = self._pending
        self._pending = []
        return [_without_worker(error) for error in pending]

    def raise_pending(self) -> None:
        """Raise the waiting errors: one as it is, several as an `ExceptionGroup`."""
        pending = self.take()
        if len(pending) == 1:
            raise pending[0]
        if pending:
            raise BaseExceptionGroup(f"{len(pending)} handlers raised", pending)

    @contextmanager
    def expect(self, kinds: type[E] | tuple[type[E], ...], match: str | None) -> Generator[list[E], None, None]:
        """Accept errors of these types within the block. Raises `AssertionError` at its end if there was none."""
        expectation = _Expectation(kinds, match)
        self._expected.append(expectation)
        try:
            yield cast("list[E]", expectation.found)
        finally:
            self._expected.remove(expectation)
        if not expectation.found:
            others = ", ".join(repr(error) for error in self._pending)
            raise AssertionError(
                f"no handler raised {expectation}"
                + (f", but {others}" if others else f"; was there {self._a_settle} in the block?")
            )
