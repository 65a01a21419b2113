"""The dead letters at one name, if some come from a service's tables."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import Final

from streamfw.contracts.administration import DeadLetters
from streamfw.errors import NotPutBack, Unsupported
from streamfw.message import ORIGIN, Headers, Message

from .routes import Reader

ROW: Final = "streamfw-row"
"""The header of a dead letter that has its whole row, as JSON."""
ROW_OF: Final = "streamfw-row-of"
"""The name whose row that is. The letter keeps both headers if a subscriber of dead letters fails on it too."""


def copied_row(letter: Headers) -> bytes | None:
    """Return the row that requeueing a letter must restore. None: it goes back to a standard queue."""
    return letter.raw(ROW) if letter.raw(ROW_OF) in (None, letter.raw(ORIGIN)) else None


class TableLetters(DeadLetters):
    """The letters in the `standard` queue, and the rows that the `readers` have marked as dead. `dead_rows` returns
    those of one table."""

    def __init__(
        self, standard: DeadLetters, readers: Sequence[Reader], dead_rows: Callable[[Reader], DeadLetters]
    ) -> None:
        self._parts = [*(dead_rows(one) for one in readers if one.table.marks_dead), standard]
        self._unknown = [one.table for one in readers if one.table.on_dead and not one.table.marks_dead]

    def _refuse_unknown(self, found: int) -> None:
        for table in () if found else self._unknown:
            raise Unsupported(
                f"only the statement on_dead= knows where the dead rows of table {table.table!r} are, so they cannot "
                "be listed, requeued or purged here: use SQL, or add a column and name it with dead="
            )

    async def list(self, limit: int = 100) -> Sequence[Message]:
        """See `DeadLetters.list`. One table follows the other."""
        found: list[Message] = []
        for part in self._parts:
            found += await part.list(limit - len(found)) if len(found) < limit else ()
        self._refuse_unknown(len(found))
        return found

    async def _pages(self) -> AsyncGenerator[Sequence[Message], None]:
        count = 0
        for part in self._parts:
            async with aclosing(part._pages()) as pages:
                async for page in pages:
                    count += len(page)
                    yield page
        self._refuse_unknown(count)

    async def _with_ids(self, message_ids: Sequence[str]) -> Sequence[Message] | None:
        found: list[Message] = []
        for part in self._parts:
            if (letters := await part._with_ids(message_ids)) is None:
                return None
            found += letters
        self._refuse_unknown(len(found))
        return found

    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.requeue`."""
        done = 0
        reasons = []
        for part in self._parts:
            try:
                done += await part.requeue(message_ids)
            except NotPutBack as error:
                done += error.done
                reasons.append(str(error))
        if reasons:
            raise NotPutBack("; ".join(reasons), done)
        self._refuse_unknown(done)
        return done

    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.purge`."""
        done = sum([await part.purge(message_ids) for part in self._parts])
        self._refuse_unknown(done)
        return done
