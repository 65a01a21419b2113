"""`Change`: one change of a row in a database, as a message."""

from datetime import datetime
from typing import Any, Literal, TypeAlias

import msgspec

__all__ = ["Change"]

Operation: TypeAlias = Literal["insert", "update", "delete", "truncate", "snapshot"]


class Change[Row](msgspec.Struct, frozen=True, kw_only=True):
    """One change of a row.

    - `operation`: ``insert``, ``update``, ``delete``, ``truncate``, or ``snapshot`` for a row that existed before.
    - `after`: the new row. None for a delete.
    - `before`: the old row, if the database has logged all of it. Otherwise None.
    - `key`: the columns that identify the row, usually its primary key. An update of the key has the old values here.
    - `committed_at`: when its transaction was committed.
    - `lsn`: the position of that commit in the log.
    - `xid`: the number of the transaction.
    """

    operation: Operation
    table: str
    after: Row | None = None
    before: Row | None = None
    key: dict[str, Any] = {}
    committed_at: datetime
    lsn: int = 0
    xid: int = 0
