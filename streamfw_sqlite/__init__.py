"""SQLite broker for streamfw: queues and stores in one file, for ``sqlite:///PATH`` URLs.

Our own statements run in two threads, the *reader* and the *writer*. SQLite allows one writer at a time, so the writes
of a process and the transactions of its handlers wait for the *write slot*.
"""

from streamfw.brokerkit.own_tables import QueueTable

from .broker import SqliteBroker
from .transaction import Transaction

__all__ = ["QueueTable", "SqliteBroker", "Transaction"]
