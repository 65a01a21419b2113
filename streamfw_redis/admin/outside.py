"""Warns of another client's stream that has the name of ours, but lies outside of our slot in a cluster.

On a single server the two would be one stream. Here neither side would get the other's messages, without any error.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Final
from urllib.parse import quote

from streamfw.broker import REPLY_PREFIX
from streamfw.contracts.supervisor import Supervisor
from streamfw_redis.client import Client
from streamfw_redis.layout import name_mistake, raw, text
from streamfw_redis.slots import hashed_part

_log = logging.getLogger("streamfw.redis")
_MOST: Final = 100  # names that are looked up, because each takes a connection


class OutsideStreams:
    """Looks each name up once, in the background."""

    def __init__(self, client: Client, tasks: Supervisor) -> None:
        self._client = client
        self._tasks = tasks
        self._seen: set[str] = set()
        self._turn = asyncio.Lock()

    def look_for(self, names: Iterable[str]) -> None:
        """Begin to look for those of the names that are new."""
        for name in names:
            if name not in self._seen and len(self._seen) < _MOST and not name.startswith(REPLY_PREFIX):
                self._seen.add(name)
                self._tasks.spawn("looking for an outside stream", self._look(name))

    async def _look(self, name: str) -> None:
        cluster = self._client.cluster
        if cluster is None or name_mistake(name):
            return
        key = raw(name)
        ours = self._client.key(key)
        async with self._turn:
            if ours == key or await cluster.ask_primary_of(key, "TYPE", key) != b"stream":
                return
        _log.warning(
            "the cluster has a stream %r, but this broker uses the key %r for that name. To share the stream with "
            "other clients, use a broker whose URL has ?hash_tag=%s",
            name,
            text(ours),
            quote(hashed_part(key), safe=":"),
        )
