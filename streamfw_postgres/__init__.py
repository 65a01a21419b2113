"""Postgres broker for streamfw: queues in tables, for ``postgres``, ``postgresql`` and ``postgres+embedded`` URLs.

Begin with `broker` and `connection`. The main subpackages are:

- `lease`, `rowlock` and `advisory`: the three forms in which a process claims rows: by an expiring lease in the row,
  by a row lock, or by an advisory lock. `consume` has what they share.
- `own_tables`: the statements for tables of the user's service that serve as queues.
- `sessions`: the connections to the server.
- ``migrations``: the SQL files that create all tables. `schema` has the code that applies them.
"""

from typing import Annotated, TypeAlias

from streamfw.errors.old_drivers import require_driver

try:
    import asyncpg
except ImportError as error:
    raise ImportError("streamfw_postgres needs asyncpg: pip install 'streamfw[postgres]'", name="asyncpg") from error
else:
    require_driver("asyncpg", "0.32", install="streamfw[postgres]")

from streamfw.brokerkit.own_tables import QueueTable
from streamfw.change import Change
from streamfw.vocabulary.parameters import UnitConnection
from streamfw_postgres.admin.status import QueueStatus, Status, TableStatus

from .broker import PostgresBroker, migrate
from .log.options import Log
from .offsets import PostgresOffsets
from .queue import Queue
from .slot_watch import SlotWatch
from .store.lending import Pool, SyncPool
from .wal.change import Wal, WalMessages

__all__ = [
    "Change",
    "Log",
    "Pool",
    "PostgresBroker",
    "PostgresOffsets",
    "Queue",
    "QueueStatus",
    "QueueTable",
    "SlotWatch",
    "Status",
    "SyncPool",
    "TableStatus",
    "Transaction",
    "Wal",
    "WalMessages",
    "migrate",
]

Transaction: TypeAlias = Annotated[asyncpg.Connection, UnitConnection()]
"""Marks a parameter that receives the connection of the transaction that also settles the message
(``transactional=True``). Use ``set local`` in it, never ``set``, because the connection is used again."""
