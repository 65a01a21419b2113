"""The commands for subscribers of the write-ahead log: their replication slots, gaps and copies of tables."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from streamfw.broker import QueueStatus, Subscription
from streamfw.contracts.administration import Detail, Details
from streamfw.errors import BrokerError
from streamfw_postgres.access import Access
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.wal.change import LogSource
from streamfw_postgres.wal.gaps import Gap, accept_gaps, read_gaps
from streamfw_postgres.wal.handover import HANDOVERS, needs_with_surplus
from streamfw_postgres.wal.publications import mend_writes
from streamfw_postgres.wal.readers import LogReaders
from streamfw_postgres.wal.resharding import reshard
from streamfw_postgres.wal.setup import DROP_SLOT_SQL, create, plans_of
from streamfw_postgres.wal.slot_records import SLOTS, SlotRecords
from streamfw_postgres.wal.table_copies import COPIES, REPEAT_SQL

from .log_groups import read_log_groups
from .shard_names import with_its_shards
from .slots import ListedSlot, SlotListing, list_slots, slot_detail


def _log_sources(subscriptions: Sequence[Subscription]) -> list[tuple[LogSource, str]]:
    """Return the source and the group of each subscription that reads the write-ahead log."""
    return [(one.source, one.group) for one in subscriptions if isinstance(one.source, LogSource)]


class SlotCommands(Details):
    """The methods raise `BrokerError`. A *gap* records that the subscribers of a slot may have missed changes."""

    def __init__(self, access: Access, readers: LogReaders) -> None:
        self._access = access
        self._readers = readers
        self._role = access.patient
        self._schema = access.settings.schema

    async def slots(self) -> Sequence[ListedSlot]:
        """Return the replication slots of the server, also those of other programs. With ``log_host=``, the slots of
        the standby come first, and then those of the primary."""
        listing = await self.slot_listing()
        if listing.standby.error is not None:
            raise listing.standby.error
        return listing.slots

    async def slot_listing(self) -> SlotListing:
        """Return the slots and the gaps. Unlike `slots`, this works while the standby is down."""
        self._access.check_open()
        return await list_slots(self._readers.server(self._role), await self.gaps())

    async def gaps(self, slot: str | None = None) -> Sequence[Gap]:
        """Return the gaps that nobody has accepted: those of this database, or those of all shards of one `slot`."""
        self._access.check_open()
        records = SlotRecords(self._role, self._schema)
        gaps = await read_gaps(records)
        if slot is None:
            return gaps
        names = await with_its_shards(self._role, slot, [record.slot for record in await records.read()])
        return [gap for gap in gaps if gap.slot in names]

    async def accept_gaps(self, gaps: Sequence[Gap]) -> None:
        """Accept gaps that `gaps` has returned. Running apps notice that within 10 seconds."""
        self._access.check_open()
        await accept_gaps(self._role, self._schema, gaps)

    async def log_groups(self, subscriptions: Sequence[Subscription]) -> Sequence[QueueStatus]:
        """Return the status of those subscriptions that read the write-ahead log."""
        if not _log_sources(subscriptions):
            return ()
        return await read_log_groups(self._readers.server(self._role), subscriptions, await self.gaps())

    async def details(self, subscriptions: Sequence[Subscription] = ()) -> Sequence[Detail]:
        """See `Details.details`.

        The result lists all replication slots of the server, because any slot can fill the server's disk.
        """
        return [slot_detail(await self.slot_listing())]

    async def drop_slot(self, name: str, *, on_primary: bool = False) -> None:
        """Drop a replication slot that is not in use. Its subscribers miss all changes until they have a new slot.
        With ``log_host=``, the slot is on the standby, unless `on_primary` is set."""
        self._access.check_open()
        server = self._readers.server(self._role)
        await (server.primary if on_primary else server.reader).fetch(DROP_SLOT_SQL, name)

    async def prepare_log(self, subscriptions: Sequence[Subscription], plan: bool = False) -> Sequence[str]:
        """Create the slots and publications that these subscriptions to `Wal` need, and return the SQL. With `plan`,
        return the SQL without executing it."""
        self._access.check_open()
        server = self._readers.server(self._role)
        needs = await needs_with_surplus(server, plans_of(_log_sources(subscriptions)))
        if needs and not plan:
            with suppress(BrokerError):  # without this table, creating a slot logs a warning and continues
                await self._access.require(SLOTS)
        statements = [statement for one in needs for statement in one.statements]
        if plan:
            return statements + [one.publication.mend for one in needs if one.publication.mend]
        for one in needs:
            await create(server, one)
        for place, one in enumerate(needs):
            if one.publication.mend is not None:
                after = await server.primary.run(partial(mend_writes, one.plan))
                needs[place] = replace(one, publication=replace(one.publication, broken=after.broken))
                if after.mend is None:
                    statements.append(one.publication.mend)
        await self._readers.after_preparing(server, needs)
        return statements

    async def reshard(self, subscriptions: Sequence[Subscription]) -> Sequence[str]:
        """Give the slots of these subscriptions to `Wal` the number of shards that they ask for, and return the SQL.
        Processes with the old number stop, and no change is lost."""
        for part in (SLOTS, HANDOVERS):
            await self._access.require(part)
        role = self._access.dedicated("changing the number of shards")
        try:
            return await reshard(self._readers.server(role), _log_sources(subscriptions))
        finally:
            await self._access.leave(role)

    async def copy_again(self, table: str) -> Sequence[str]:
        """Deliver the existing rows of a table again, to all subscribers with ``Wal(.., snapshot=True)``. Return the
        slots of those subscribers."""
        await self._access.require(COPIES)
        return [row[0] for row in await self._role.fetch(placed(REPEAT_SQL, self._schema), None, table)]
