"""MySQL and MariaDB broker for streamfw: queues in tables, for ``mysql`` and ``mariadb`` URLs.

- A *link* is one of our connections. A *script* is one or more statements that are sent in one round trip.
- Each session holds a named lock (``get_lock``) with a unique name, its *token*. The *reaper* kills the server sessions
  whose client is gone.
"""

from typing import Annotated, TypeAlias

from streamfw.errors.old_drivers import require_driver

try:
    import asyncmy
except ImportError as error:
    raise ImportError("streamfw_mysql needs asyncmy: pip install 'streamfw[mysql]'", name="asyncmy") from error
else:
    require_driver("asyncmy", "0.3", install="streamfw[mysql]")

from streamfw.brokerkit.own_tables import QueueTable
from streamfw.vocabulary.parameters import UnitConnection

from .broker import MySqlBroker, migrate
from .queue import Queue

__all__ = ["MySqlBroker", "Queue", "QueueTable", "Transaction", "migrate"]

Transaction: TypeAlias = Annotated[asyncmy.Connection, UnitConnection()]
"""Marks a parameter that receives the connection of the transaction that also settles the message
(``transactional=True``). Do not commit it, and leave its session as it is, because it is used again."""
