"""Warns if a Redis Cluster has another client's stream with one of our names, which this broker does not use.

In a cluster, our keys get a prefix with a hash tag, so our ``orders`` is the key ``streamfw:{default}:orders``. Another
client may write to the plain key ``orders``. On a single server the two would be one stream. Here neither side would
get the other's messages, without any error.
"""

import asyncio
import logging
from collections.abc import Iterable
from typing import Final
from urllib.parse import quote

from streamfw.broker import REPLY_PREFIX
from streamfw.contracts.supervisor import Supervisor
from streamfw_redis.client import RedisClient
from streamfw_redis.layout import name_mistake, to_bytes, to_text
from streamfw_redis.slots import hashed_part

_log = logging.getLogger("streamfw.redis")
_MAX_NAMES: Final = 100  # the most names that are looked up, because each takes a connection


class OutsideStreams:
    """Checks each name once, in the background."""

    def __init__(self, client: RedisClient, tasks: Supervisor) -> None:
        self._client = client
        self._tasks = tasks
        self._seen: set[str] = set()
        self._lookup_lock = asyncio.Lock()

    def check_names(self, names: Iterable[str]) -> None:
        """Start a check for each of the names that is new."""
        for name in names:
            if name not in self._seen and len(self._seen) < _MAX_NAMES and not name.startswith(REPLY_PREFIX):
                self._seen.add(name)
                self._tasks.spawn("looking for an outside stream", self._warn_if_outside(name))

    async def _warn_if_outside(self, name: str) -> None:
        cluster = self._client.cluster
        if cluster is None or name_mistake(name):
            return
        key = to_bytes(name)
        our_key = self._client.key(key)
        async with self._lookup_lock:
            if our_key == key or await cluster.call_primary_of(key, "TYPE", key) != b"stream":
                return
        _log.warning(
            "the cluster has a stream %r, but this broker uses the key %r for that queue. To share the stream with "
            "other clients, use a broker whose URL has ?hash_tag=%s",
            name,
            to_text(our_key),
            quote(hashed_part(key), safe=":"),
        )
