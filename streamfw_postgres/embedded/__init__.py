"""A private Postgres server in a directory, behind ``postgres+embedded://PATH``."""

from .connecting import EmbeddedError, EmbeddedServer, embedded

__all__ = ["EmbeddedError", "EmbeddedServer", "embedded"]
