"""Translates errors of sqlite3. Codes: https://www.sqlite.org/rescode.html"""

from __future__ import annotations

import sqlite3
from typing import Final

from streamfw.brokerkit.leases.table import Failure
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable, UnknownRefusal
from streamfw.util.printable import one_line

BUSY: Final = (
    "another transaction has been writing for longer than busy_timeout. If it is the caller's own, pass it as using=, "
    "and otherwise keep transactions short"
)
_DAMAGED: Final = "the file is damaged, or no SQLite database: restore it from a backup, or try `sqlite3 FILE .recover`"
_RIGHTS: Final = "the process must be allowed to write the file and its directory"
_TRANSIENT: Final = {
    sqlite3.SQLITE_BUSY: BUSY,
    sqlite3.SQLITE_LOCKED: BUSY,
    sqlite3.SQLITE_PROTOCOL: BUSY,
    sqlite3.SQLITE_FULL: "free space on its disk",
    sqlite3.SQLITE_IOERR: "check its disk, and the free space there",
    sqlite3.SQLITE_NOMEM: "free memory",
    sqlite3.SQLITE_INTERRUPT: "it was cancelled",
}
_OF_A_ROW: Final = (sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_TOOBIG, sqlite3.SQLITE_MISMATCH)
_LASTING: Final = {
    **dict.fromkeys((0, sqlite3.SQLITE_ERROR, *_OF_A_ROW), ""),  # a value that Python cannot bind, or wrong SQL
    sqlite3.SQLITE_CORRUPT: _DAMAGED,
    sqlite3.SQLITE_NOTADB: _DAMAGED,
    sqlite3.SQLITE_READONLY: _RIGHTS,
    sqlite3.SQLITE_PERM: _RIGHTS,
}
_UNOPENED: Final = f"its directory must exist, and {_RIGHTS}"  # later, the process may just have too many open files


def code_of(error: BaseException | None) -> int:
    """Return the primary result code, or 0."""
    return int(getattr(error, "sqlite_errorcode", 0)) & 0xFF


def translated(error: Exception, path: str) -> BrokerError:
    """Return the error of streamfw, with advice."""
    code = code_of(error)
    advice = _TRANSIENT.get(code) or _LASTING.get(code) or _UNOPENED * (code == sqlite3.SQLITE_CANTOPEN)
    text = f"SQLite {path}: {one_line(str(error))}{f'; {advice}' if advice else ''}"
    made = (BrokerUnavailable if code in _TRANSIENT else BrokerRefused if code in _LASTING else UnknownRefusal)(text)
    made.__cause__ = error
    made.of_data = getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_CONSTRAINT_FOREIGNKEY
    return made


def failure(error: BrokerError) -> Failure | None:
    """See `Database.failure`. A commit may be in the log although its disk has reported an error."""
    code = code_of(error.__cause__)
    if code in _OF_A_ROW:
        return "refused"
    return "cut" if code == sqlite3.SQLITE_IOERR else None
