"""SQLite broker for streamfw: queues and stores in one file, for ``sqlite:///PATH`` URLs."""

from streamfw.brokerkit.own_tables import QueueTable

from .broker import SqliteBroker
from .transaction import Transaction

__all__ = ["QueueTable", "SqliteBroker", "Transaction"]
