"""Dead letters, which are the entries of a stream."""

from __future__ import annotations

import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import Final

from streamfw.contracts.administration import LETTERS_PER_PAGE, DeadLetters
from streamfw.errors import NotPutBack
from streamfw.message import ORIGIN, ORIGIN_GROUP, Message, original_headers
from streamfw_redis.client import Client, Script
from streamfw_redis.layout import fields_of, group_keys, message_of, raw

from .queues import entries

# Moves a letter to its group's own stream. Returns 1, 0 if the letter is gone, or nil if the group is.
_REQUEUE: Final = Script(
    """
if not group_of(KEYS[2], ARGV[1]) then return nil end
if #call('XRANGE', KEYS[1], ARGV[2], ARGV[2]) == 0 then return 0 end
call('XADD', KEYS[2], '*', unpack(ARGV, 3))
return call('XDEL', KEYS[1], ARGV[2])
"""
)


class RedisDeadLetters(DeadLetters):
    """See `DeadLetters`."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._name = name
        self._key = raw(name)

    async def _letters(self, ids: Sequence[str] | None, most: float = math.inf) -> AsyncIterator[tuple[bytes, Message]]:
        wanted = None if ids is None else set(ids)
        async for entry_id, fields in entries(self._client, self._key, b"0-0", most):
            letter = message_of(self._name, entry_id, fields)
            if wanted is None or letter.message_id in wanted:
                yield entry_id, letter

    async def list(self, limit: int = 100) -> Sequence[Message]:
        """See `DeadLetters.list`."""
        return [letter async for _, letter in self._letters(None, limit)]

    async def _pages(self) -> AsyncGenerator[Sequence[Message], None]:
        page = []
        async for _, letter in self._letters(None):
            page.append(letter)
            if len(page) == LETTERS_PER_PAGE:
                yield page
                page = []
        yield page

    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.requeue`."""
        done = 0
        left = 0
        async for entry_id, letter in self._letters(message_ids):
            group = letter.headers.get(ORIGIN_GROUP, "")
            keys = (self._key, group_keys(letter.headers.get(ORIGIN, ""), group)[1])
            letter.timestamp = time.time()  # its age starts again
            fields = fields_of(letter, letter.body, original_headers(letter.headers))
            moved = await self._client.run(_REQUEUE, keys, raw(group), entry_id, *fields)
            done = done + (moved or 0)
            left = left + (moved is None)
        if left:
            raise NotPutBack(
                f"{left} dead letters stay at {self._name!r}, because they came from a channel, from a group that was "
                "removed, or from another client; purge them, or publish them again, which reaches every group",
                done,
            )
        return done

    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.purge`."""
        key = self._client.key(self._key)
        if message_ids is None:
            return int(await self._client.call("XTRIM", key, "MAXLEN", 0))
        return sum([await self._client.call("XDEL", key, one) async for one, _ in self._letters(message_ids)])
