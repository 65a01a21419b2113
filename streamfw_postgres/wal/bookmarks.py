"""Passes a `Bookmark` from a reader that stops to the next one, in the record of their slot.

A bookmark is valid only for the very next reader. If another one has repeated a part of the transaction, a row may have
an older value again, and its later changes must be repeated too. So each reader removes the bookmark before it reads.

Release 0.7.0 knows no bookmarks, but replaces an outdated lineage before it reads. So the bookmark is stored within the
lineage, whose version is set to `BOOKMARKED`. A crash or failover replaces the lineage too.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from typing import Final

import msgspec

from streamfw.errors import BrokerError

from .distribution import Distribution
from .lineage import BOOKMARKED
from .plans import LogServer, SlotPlan
from .shards import Share
from .slot_records import SlotRecord, SlotRecords

log = logging.getLogger("streamfw.postgres")
_STORING: Final = 3.0  # seconds
# $1 slot, $2 the keys to add.
_REPLACE: Final = """
update {schema}.slot_record set lineage = lineage - 'bookmark' - 'scope'
  || jsonb_build_object('version', current_setting('server_version_num')::int / 10000) || $2::text::jsonb
from set_config('synchronous_commit', 'local', true) where slot = $1 returning slot"""


class Bookmarks:
    """The bookmarks of one slot."""

    def __init__(self, server: LogServer, plan: SlotPlan, share: Share, changes: Distribution) -> None:
        self._log_host = server.log_host
        self._plan = plan
        self._share = share
        self._changes = changes
        # This session has the slot's lock, so a slow write cannot arrive after the next reader has begun.
        self._records = SlotRecords(share.role, server.schema)
        self._scope: str | None = None

    async def take(self) -> None:
        """Remove the stored bookmark, and continue behind it if it is valid. Call it after the slot's record was
        checked, and before the slot is read. Raises `BrokerError`."""
        positions = self._changes.positions
        positions.progress.resume(None)
        for record in await self._records.read(self._plan.slot):
            self._scope = self._scope_of(record)
            if record.bookmark is None:
                return
            if record.scope == self._scope and not positions.open:
                positions.progress.resume(record.bookmark)
            await self._records.write(_REPLACE, self._plan.slot, "{}")

    def end_stream(self) -> None:
        """Store nothing until the next `take`, because another process may read meanwhile."""
        self._scope = None

    async def store(self) -> None:
        """Store the bookmark if a transaction is partly finished. Call it while this process still reads the slot."""
        positions = self._changes.positions
        bookmark = positions.progress.bookmark
        if self._scope is None or bookmark is None or bookmark.commit < positions.confirmed:
            return
        keys = msgspec.json.encode({"version": BOOKMARKED, "bookmark": bookmark, "scope": self._scope})
        try:
            async with asyncio.timeout(_STORING):
                if await self._share.own(self._plan.shard):
                    await self._records.write(_REPLACE, self._plan.slot, keys.decode())
        except (BrokerError, TimeoutError) as error:
            text = "slot %s: the next reader may repeat the finished part of a transaction: %s"
            log.warning(text, self._plan.slot, str(error) or "the server has not stored it in time")

    def _scope_of(self, record: SlotRecord) -> str | None:
        """Return a digest of all that decides which changes the subscribers get. None if that is unknown."""
        if record.lineage is None or record.lineage.host != self._log_host:
            return None
        wanted = sorted((place, sorted(feed.operations)) for place, feed in self._changes.routes.sources.items())
        facts = self._changes.positions.history, self._plan.publication, record.published, self._plan.shards, wanted
        return hashlib.sha256(msgspec.json.encode(facts)).hexdigest()
