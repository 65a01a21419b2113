"""The readers of one connection: one per slot."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

import asyncpg

from streamfw.broker import Subscription
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError, BrokerRefused
from streamfw_postgres.addresses import servers_of_dsn
from streamfw_postgres.schema.migrations import Part
from streamfw_postgres.sessions.database import Database
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .catch_up import catch_up
from .change import LogSource, Wal
from .continuity import Continuity
from .copying import Copier
from .distribution import Distribution
from .failover import FailoverWatch
from .fan_out import hazards
from .handover import surplus_plans
from .plans import LogServer, SlotPlan
from .reader import LogReader
from .routes import Routes
from .rows import RowDecoder
from .setup import Needs, create, needs_of, plans_of
from .shards import Share
from .slot_records import SLOTS
from .source import WalSource
from .table_copies import COPIES
from .values import SESSION

if TYPE_CHECKING:
    from streamfw_postgres.settings import Settings


log = logging.getLogger("streamfw.postgres")
_SILENT: Final = 10.0  # seconds without a sign of the other side, on both sides
_STANDBY: Final = 60.0  # seconds for a statement there, because creating a slot waits for the primary
_COPYING: Final = 600.0  # seconds for one chunk, because a publication may leave out most of the rows before it
_LIMIT: Final = 16 * 1024 * 1024  # bytes of changes that wait
_ROLE_LIMITS: Final = ("statement_timeout", "idle_session_timeout", "lock_timeout")
# Values such as a regclass depend on the search path, and have to be the same in the log and in a copy.
_VALUES: Final = {**SESSION, "search_path": "pg_catalog"}
# A policy raises an error instead of hiding rows. A chunk's lock is not held while a standby is waited for.
_TABLES: Final = {**_VALUES, "row_security": "off", "synchronous_commit": "local"}


class _Host(Protocol):
    """See `PostgresConnection`."""

    settings: Settings
    tasks: Supervisor

    def dedicated(
        self,
        name: str,
        timeout: float | None = None,
        session: dict[str, str] | None = None,
        database: Database | None = None,
    ) -> DedicatedConnection:
        """Return a new connection for one purpose."""

    async def leave(self, role: DedicatedConnection) -> None:
        """Close a connection that is no longer needed."""

    async def require(self, part: Part) -> None:
        """Check the tables of a feature."""


def _plans_for(wal: LogSource, group: str, sources: Sequence[tuple[LogSource, str]]) -> list[SlotPlan]:
    """Return the plans of the slots from which a group reads `wal`, one per shard."""
    return [plan for plan in plans_of(sources) if wal in plan.sources and plan.slot == wal.slot_of(group, plan.shard)]


def _failover_slots(server: LogServer, plans: Sequence[SlotPlan]) -> list[str]:
    return [plan.slot for plan in plans if plan.failover and not server.is_standby]


class LogReaders:
    """Opens sources for the changes of tables. `decoders`: those of the handlers, by name and group."""

    def __init__(self, host: _Host, database: Database, decoders: Mapping[tuple[str, str], RowDecoder]) -> None:
        self._host = host
        self._decoders = decoders
        place = host.settings.log_host
        self._database = database if place is None else database.at(place)
        self._reading: DedicatedConnection | None = None  # to the server whose log is read, if that is a standby
        self._role: DedicatedConnection | None = None
        self._expected: list[tuple[LogSource, str]] = []
        self._readers: dict[str, LogReader] = {}
        self._copying: dict[str, DedicatedConnection] = {}
        self._shares: dict[str, Share] = {}
        servers = servers_of_dsn(host.settings.direct_url or host.settings.dsn)
        self._failover = FailoverWatch(database, [f"{name}:{port}" for name, port in servers], host.tasks)
        self._left: dict[str, SlotPlan] = {}  # the slots whose readers have ended without an error
        self.sources: list[WalSource] = []

    def server(self, primary: DedicatedConnection) -> LogServer:
        """Return the server whose log is read, with this connection to its primary."""
        if self._host.settings.log_host is None:
            return LogServer(primary, primary, self._host.settings.schema)
        if self._reading is None:
            self._reading = self._host.dedicated("looking after a standby's log", _STANDBY, database=self._database)
        return LogServer(primary, self._reading, self._host.settings.schema, self._host.settings.log_host)

    def expect(self, subscriptions: Sequence[Subscription]) -> None:
        """Note all subscriptions of the app, because reading begins when all of a slot are open."""
        self._expected = [(one.source, one.group) for one in subscriptions if isinstance(one.source, LogSource)]

    async def open(self, subscription: Subscription) -> WalSource:
        """Open the source of a table. Creates what is missing with `auto_migrate`. Raises `BrokerError`."""
        wal = subscription.source
        assert isinstance(wal, LogSource)
        if (wal, subscription.group) not in self._expected:
            self._expected.append((wal, subscription.group))
        for text in hazards(subscription, wal):
            log.warning("%r: %s", subscription, text)
        plans = _plans_for(wal, subscription.group, self._expected)
        if self._role is None:
            self._role = self._host.dedicated("looking after the log")
        server = self.server(self._role)
        surplus = await surplus_plans(server, plans[0]) if plans[0].tables else []
        found = await needs_of(server, [plan for plan in (*plans, *surplus) if plan.slot not in self._readers])
        if surplus:
            surplus = await surplus_plans(server, plans[0])  # another process may have dropped one meanwhile
        for needs in found:
            if needs.plan.is_surplus and needs.plan not in surplus:
                continue
            record = await self._create(server, needs)
            self._readers[needs.plan.slot] = self._reader(server, needs, wal.slot_of(subscription.group), record)
        await self._failover.add(server.primary, _failover_slots(server, plans))
        readers = [self._readers[plan.slot] for plan in (*plans, *surplus)]
        decoder = self._decoders.get((subscription.name, subscription.group))
        if decoder is not None and isinstance(wal, Wal):
            with suppress(BrokerError):  # the first change is checked too
                decoder.warn_of_unfilled(await readers[0].changes.routes.describe_today(wal))
        source = WalSource(subscription, readers, decoder, self._closed, self._host.settings.max_body)
        self.sources.append(source)
        for reader, feed in zip(readers, source.feeds, strict=True):
            reader.attach(feed)
        return source

    async def create_slots(self, subscription: Subscription, among: Sequence[Subscription]) -> None:
        """Create the publication and the slots of a subscription, and read nothing. Slots that this process reads are
        left to `open`. Raises `BrokerError`."""
        wal = subscription.source
        assert isinstance(wal, LogSource)
        read_here = {plan.slot for plan in plans_of(self._expected)}
        sources = [(one.source, one.group) for one in among if isinstance(one.source, LogSource)]
        plans = [plan for plan in _plans_for(wal, subscription.group, sources) if plan.slot not in read_here]
        role = self._host.dedicated("looking after the log")
        try:
            server = self.server(role)
            for needs in await needs_of(server, plans):
                await self._create(server, needs)
        finally:
            await self._host.leave(role)

    async def after_preparing(self, server: LogServer, needs: Sequence[Needs]) -> None:
        """End a command that has created what was missing: log the warnings of a start, and move idle slots to the end
        of the log. Raises `BrokerError`."""
        plans = [one.plan for one in needs]
        for text in dict.fromkeys(
            text for one in needs for text in (*one.publication.broken, *one.publication.warnings)
        ):
            log.warning("%s", text)
        if slots := _failover_slots(server, plans):
            await self._failover.look(server.primary, slots)
        await catch_up(server.reader, [one.plan for one in needs if one.ready], stopping=False)

    async def close(self) -> None:
        """Leave the slots at the end of the log, if nothing waits in them. Call it after the last write."""
        await self._failover.close()
        if self._left and self._role is not None:
            await catch_up(self.server(self._role).reader, list(self._left.values()), stopping=True)

    async def _create(self, server: LogServer, needs: Needs) -> Continuity:
        self._check(needs)
        if any(table.snapshot for table in needs.plan.tables):
            await self._host.require(COPIES)
        with suppress(BrokerError):  # the record warns that it is not stored
            await self._host.require(SLOTS)
        return await create(server, needs)

    def _check(self, needs: Needs) -> None:
        """Raise `BrokerRefused` if something is missing that a start must not create."""
        listed = "; ".join(needs.statements)
        found = needs.publication
        if needs.ready and found.entries.keys() - found.tables.keys():
            for source in found.added.values():
                if source.slot is None and source.publication is None and not source.snapshot:
                    raise BrokerRefused(
                        f"Postgres: table {source.table!r} was replaced by another one, whose changes until now are "
                        f"missed: execute `{listed}` to accept that, or read its rows with Wal(.., snapshot=True)"
                    )
        if listed and not self._host.settings.migrates:
            raise BrokerRefused(
                f"Postgres: the log is not prepared for {needs.plan.slot!r}: run `streamfw postgres wal --app "
                f"MODULE:APP` or `streamfw capture FILE --create`, or execute: {listed}"
            )

    def _reader(self, server: LogServer, needs: Needs, first: str, record: Continuity) -> LogReader:
        """Return a new reader. `first`: the slot of the first shard."""
        host = self._host
        plan = needs.plan
        copying = host.dedicated("copying tables", _COPYING, session=_TABLES)
        self._copying[plan.slot] = copying
        routes = Routes(plan, server.primary, copying, needs.publication, record)
        for text in (*needs.publication.broken, *needs.publication.warnings):
            routes.warn(text)
        share = self._shares.get(first)
        if share is None:
            limit = {"idle_session_timeout": f"{_SILENT:g}s"}
            role = host.dedicated("locking a part of the log", session=limit)
            share = Share(role, first, plan.shards)
            self._shares[first] = share
        if plan.is_surplus:
            share = Share(share.role, first, 1)  # whoever comes first reads it, beside its share
        changes = Distribution(plan, routes, _LIMIT)
        copier = Copier(changes, copying, host.settings.schema, plan)
        return LogReader(plan, server, share, self._replicate, _SILENT, changes, copier, record, host.tasks)

    async def _replicate(self, purpose: str) -> asyncpg.Connection:
        # The role may have limits of its own, which would end the stream.
        limits = {"wal_sender_timeout": f"{_SILENT:g}s", **dict.fromkeys(_ROLE_LIMITS, "0")}
        return await self._database.replicate(purpose, {**_VALUES, **limits})

    async def _closed(self, source: WalSource) -> None:
        self.sources = [one for one in self.sources if one is not source]
        for reader, feed in zip(source.readers, source.feeds, strict=True):
            if await reader.detach(feed):
                del self._readers[reader.plan.slot]
                self._left.pop(reader.plan.slot, None)
                if reader.error is None:
                    self._left[reader.plan.slot] = reader.plan
                first = source.readers[0].plan.slot
                if not any(one.share.role is reader.share.role for one in self._readers.values()):
                    await self._host.leave(self._shares.pop(first).role)  # the others get the shards
                await self._host.leave(self._copying.pop(reader.plan.slot))
