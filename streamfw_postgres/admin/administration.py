"""Administration of a Postgres broker, for operators and the command line."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from streamfw.broker import REPLY_PREFIX, DeadLetters, QueueStatus, Subscription
from streamfw.brokerkit.own_tables.discarding import on_table
from streamfw.brokerkit.own_tables.letters import TableLetters
from streamfw.brokerkit.own_tables.routes import TableRoutes
from streamfw.contracts.administration import (
    Administration,
    Detail,
    Details,
    Discarding,
    Finished,
    MessageHistory,
    Pausing,
    Portion,
    Removal,
    Retrying,
    RetryingMessage,
)
from streamfw.errors import BrokerError, BrokerRefused
from streamfw.message import Message
from streamfw_postgres.feature import PATIENT, Feature
from streamfw_postgres.history.reading import read_history
from streamfw_postgres.history.tables import HISTORY
from streamfw_postgres.publish.notifications import address_of
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.sessions.shared import SharedConnection
from streamfw_postgres.wal.change import LogSource
from streamfw_postgres.wal.gaps import Gap, accept_gaps, read_gaps
from streamfw_postgres.wal.handover import HANDOVERS, needs_with_surplus
from streamfw_postgres.wal.publications import mend_writes
from streamfw_postgres.wal.resharding import reshard
from streamfw_postgres.wal.setup import DROP_SLOT_SQL, create, plans_of
from streamfw_postgres.wal.slot_records import SLOTS, SlotRecords
from streamfw_postgres.wal.table_copies import COPIES, REPEAT_SQL

from .dead_letters import PostgresDeadLetters
from .discarding import StandardRemoval
from .explain import Explained, explain
from .log_groups import read_log_groups
from .own_discarding import remove_rows
from .own_tables import DeadRows, end_row_pauses, read_retried_rows, read_rows, read_tables
from .queues import end_orphaned_pauses, pause_groups, read_queues, read_waiting
from .retries import end_pauses, read_retries
from .shard_names import with_its_shards
from .slots import ListedSlot, SlotListing, list_slots, slot_detail
from .status import Status, read_status

if TYPE_CHECKING:
    from streamfw_postgres.own.opening import OwnTables
    from streamfw_postgres.wal.readers import LogReaders

__all__ = ["PostgresAdministration"]

_STANDARD: Final = " (standard table)"  # after a group that has moved to a table of the service


class PostgresAdministration(Feature, Administration, Retrying, Discarding, Pausing, MessageHistory, Details):
    """The administrative part of a `PostgresConnection`."""

    parts = frozenset({HISTORY, COPIES, SLOTS, HANDOVERS})
    _estimates = False
    _log: LogReaders
    routes: TableRoutes
    own_tables: OwnTables

    @cached_property
    def _on_tables(self) -> DedicatedConnection:
        return SharedConnection("administration of own tables", self.own_tables.sessions, PATIENT)

    def refuse_table(self, name: str, doing: str, instead: str) -> None:
        """Raise `BrokerRefused` if the messages of `name` are rows of a service's table."""
        if (reader := self.routes.reader_of(name)) is not None:
            raise BrokerRefused(
                f"Postgres: {name!r} is the service's own table {reader.table.table!r}, so streamfw cannot {doing}: "
                f"{instead}"
            )

    async def dead_letters(self, name: str) -> DeadLetters:
        """See `Administration.dead_letters`."""
        self.check_open()
        role = self._on_tables if self.routes else self._patient()
        standard = PostgresDeadLetters(role, self.settings.schema, name, self.available, self.routes)
        readers = self.routes.dying_at(name)
        return TableLetters(standard, readers, partial(DeadRows, role, self.available)) if readers else standard

    async def queues(self, subscriptions: Sequence[Subscription] = ()) -> Sequence[QueueStatus]:
        """See `Administration.queues`. Rows that a claim has locked count as waiting."""
        self.check_open()
        standard = await read_queues(self._patient(), self.settings.schema, self._estimates)
        found = {(one.name, one.group): one for one in standard}
        for one in await read_tables(self._on_tables, self.routes, self.routes.readers(subscriptions)):
            if (other := found.get((one.name, one.group))) is not None and one.group:
                found[one.name, one.group + _STANDARD] = replace(other, group=one.group + _STANDARD)
            elif other is not None:  # dead letters in both places
                oldest = max(one.oldest or 0.0, other.oldest or 0.0)
                one = replace(other, waiting=(one.waiting or 0) + (other.waiting or 0), oldest=oldest)
            found[one.name, one.group] = one
        return list(found.values())

    async def registered_groups(self) -> Sequence[tuple[str, str]]:
        """Return the name and group of each queue in the standard table, without reading messages."""
        self.check_open()
        rows = await self._patient().fetch(placed("select queue, grp from {schema}.consumer", self.settings.schema))
        return [(name, group) for name, group in rows]

    def allow_estimates(self) -> None:
        """See `Administration.allow_estimates`."""
        self._estimates = True

    async def peek(self, subscription: Subscription, limit: int = 100) -> Sequence[Message]:
        """See `Administration.peek`. The messages that wait for their time come last."""
        self.check_open()
        name, group = subscription.name, subscription.group
        if (reader := self.routes.reader_for(subscription)) is not None:
            return await read_rows(self._on_tables, reader, limit)
        if not group and any(one.table.marks_dead for one in self.routes.dying_at(name)):
            return await (await self.dead_letters(name)).list(limit)
        return await read_waiting(self._patient(), self.settings.schema, name, group.removesuffix(_STANDARD), limit)

    async def retries(self, subscription: Subscription, limit: int = 100) -> Sequence[RetryingMessage]:
        """See `Retrying.retries`."""
        self.check_open()
        if (reader := self.routes.reader_for(subscription)) is not None:
            return await read_retried_rows(self._on_tables, reader, limit, subscription.retries_hold_key)
        group = subscription.group.removesuffix(_STANDARD)
        return await read_retries(self._patient(), self.settings.schema, subscription.name, group, limit)

    async def retry_now(self, subscription: Subscription, message_ids: Sequence[str]) -> int:
        """See `Retrying.retry_now`."""
        self.check_open()
        name, group = subscription.name, subscription.group.removesuffix(_STANDARD)
        if (reader := self.routes.reader_for(subscription)) is not None:
            count = await end_row_pauses(self._on_tables, reader, message_ids)
        else:
            count = await end_pauses(self._patient(), self.settings.schema, name, group, message_ids)
        self.available(name)
        return count

    def removal_refusal(self, subscription: Subscription, removal: Removal) -> str | None:
        """See `Discarding.removal_refusal`."""
        if isinstance(subscription.source, LogSource):
            return (
                f"Postgres cannot {removal.step} in the write-ahead log, where a group has only one position: let the "
                "handler raise Drop, or stop the group and drop its slot with `streamfw postgres slots --drop NAME`"
            )
        return None

    async def remove(self, subscription: Subscription, removal: Removal) -> AsyncIterator[Portion]:
        """See `Discarding.remove`."""
        self.check_open()
        name, group = subscription.name, subscription.group.removesuffix(_STANDARD)
        if (reader := self.routes.reader_for(subscription)) is None:
            portions = StandardRemoval(self._patient(), self.settings.schema, subscription, removal).portions(group)
        else:
            own = await self.own_tables.rows(on_table(subscription, reader), reader.table)
            portions, name = remove_rows(self._on_tables, own, removal), address_of(reader.table, name)
        async for portion in portions:
            self.available(name)
            if removal.letter is not None and subscription.dead_letter is not None:
                self.available(subscription.dead_letter)
            yield portion

    async def history(
        self, name: str, *, message_id: str | None = None, key: str | None = None, limit: int = 100
    ) -> Sequence[Finished]:
        """Return the latest finished messages of a queue with ``history=``."""
        await self.require(HISTORY)
        return await read_history(self._patient(), self.settings.schema, name, message_id, key, limit)

    async def pause(self, name: str, group: str | None = None) -> Sequence[str]:
        """Pause a group of a queue, or all groups, in every process. Return the paused groups.

        Running handlers and messages that were already claimed are finished. Publishing continues. The pause lasts
        until `resume`, also beyond a restart. Raises `BrokerError`.
        """
        return await self._pause(name, group, True)

    async def resume(self, name: str, group: str | None = None) -> Sequence[str]:
        """Let paused groups continue, in every process. Return their names. Raises `BrokerError`."""
        return await self._pause(name, group, False)

    async def _pause(self, name: str, group: str | None, paused: bool) -> Sequence[str]:
        self.check_open()
        self.refuse_table(name, "pause or resume it", "use App.pause in each process, or a condition in where=")
        groups = await pause_groups(self._patient(), self.settings.schema, name, group, paused)
        self.available(name)
        return groups

    async def explain(self, name: str, group: str) -> Sequence[Explained]:
        """Execute the statements of a subscriber for up to 100 messages, undo everything, and return their plans.
        Raises `BrokerError`."""
        self.check_open()
        return await explain(self._patient(), self.statements, self.settings.schema, name, group)

    async def slots(self) -> Sequence[ListedSlot]:
        """Return the replication slots of the server, also those of other programs. With ``log_host=``, those of the
        standby and then those of the primary. Raises `BrokerError`."""
        listing = await self.slot_listing()
        if listing.standby.error is not None:
            raise listing.standby.error
        return listing.slots

    async def slot_listing(self) -> SlotListing:
        """Return what can be seen of `slots` and `gaps`, also while the standby is down. Raises `BrokerError`."""
        self.check_open()
        return await list_slots(self._log.server(self._patient()), await self.gaps())

    async def gaps(self, slot: str | None = None) -> Sequence[Gap]:
        """Return the gaps that nobody has accepted: of this database's slots, or of one `slot` and its other shards.
        Raises `BrokerError`."""
        self.check_open()
        records = SlotRecords(self._patient(), self.settings.schema)
        gaps = await read_gaps(records)
        if slot is None:
            return gaps
        names = await with_its_shards(self._patient(), slot, [record.slot for record in await records.read()])
        return [gap for gap in gaps if gap.slot in names]

    async def accept_gaps(self, gaps: Sequence[Gap]) -> None:
        """Accept these results of `gaps`. Running apps notice it within 10 seconds. Raises `BrokerError`."""
        self.check_open()
        await accept_gaps(self._patient(), self.settings.schema, gaps)

    async def log_groups(self, subscriptions: Sequence[Subscription]) -> Sequence[QueueStatus]:
        """Return the status of those subscriptions that read the write-ahead log. Raises `BrokerError`."""
        if not any(isinstance(one.source, LogSource) for one in subscriptions):
            return ()
        return await read_log_groups(self._log.server(self._patient()), subscriptions, await self.gaps())

    async def details(self, subscriptions: Sequence[Subscription] = ()) -> Sequence[Detail]:
        """See `Details.details`: all replication slots, because any of them can fill the server's disk."""
        return [slot_detail(await self.slot_listing())]

    async def drop_slot(self, name: str, *, on_primary: bool = False) -> None:
        """Drop a replication slot that nobody reads. Its reader misses all changes until it has a new one.
        `on_primary`: also with ``log_host=``. Raises `BrokerError`."""
        self.check_open()
        server = self._log.server(self._patient())
        await (server.primary if on_primary else server.reader).fetch(DROP_SLOT_SQL, name)

    async def prepare_log(self, subscriptions: Sequence[Subscription], plan: bool = False) -> Sequence[str]:
        """Create the slots and publications that these subscriptions to `Wal` need, and return the SQL. With `plan`,
        only return it. Raises `BrokerError`."""
        self.check_open()
        sources = [(one.source, one.group) for one in subscriptions if isinstance(one.source, LogSource)]
        server = self._log.server(self._patient())
        needs = await needs_with_surplus(server, plans_of(sources))
        if needs and not plan:
            with suppress(BrokerError):  # the record warns that it is not stored
                await self.require(SLOTS)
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
        await self._log.after_preparing(server, needs)
        return statements

    async def reshard(self, subscriptions: Sequence[Subscription]) -> Sequence[str]:
        """Give the slots of these subscriptions to `Wal` the number of shards that they ask for, and return the SQL.
        Processes with the old number stop, and no change is lost. Raises `BrokerError`."""
        for part in (SLOTS, HANDOVERS):
            await self.require(part)
        sources = [(one.source, one.group) for one in subscriptions if isinstance(one.source, LogSource)]
        role = self.dedicated("changing the number of shards")
        try:
            return await reshard(self._log.server(role), sources)
        finally:
            await self.leave(role)

    async def copy_again(self, table: str) -> Sequence[str]:
        """Deliver the existing rows of a table again, to all subscribers with ``Wal(.., snapshot=True)``. Return their
        slots. Raises `BrokerError`."""
        await self.require(COPIES)
        return [row[0] for row in await self._patient().fetch(placed(REPEAT_SQL, self.settings.schema), None, table)]

    async def status(self) -> Status:
        """Return depth, age and health of every queue. Reads the index entries of all messages, so do not call it
        often."""
        self.check_open()
        return await read_status(self._patient(), self.settings.schema)

    async def withdraw(self, name: str, group: str) -> int:
        """See `Administration.withdraw`."""
        self.check_open()
        if (reader := self.routes.reader_of(name)) is not None and reader.group == group:
            self.refuse_table(name, "forget a group of it", "it has none; empty it with `streamfw purge`")
        gone: int = await self._patient().value(self.statements.remove_group, name, group.removesuffix(_STANDARD))
        await end_orphaned_pauses(self._patient(), self.settings.schema, name)
        if name.startswith(REPLY_PREFIX):
            await self._patient().fetch(self.statements.sweep_replies, REPLY_PREFIX, name)
        await self._patient().fetch(self.statements.orphans)
        return gone
