"""A private Postgres server in a directory, behind ``postgres+embedded://PATH``.

Functions that wait are *steps*: generators that yield the seconds to wait, so that both a thread and an event loop can
run them. See `steps`.
"""

from .connecting import EmbeddedServer, embedded
from .steps import EmbeddedError

__all__ = ["EmbeddedError", "EmbeddedServer", "embedded"]
