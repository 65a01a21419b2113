"""A primary with a standby, and what an operator does to them.

    async with pair() as servers:
        broker = PostgresBroker(servers.url, log_host=servers.log_host)
        await servers.primary.execute("create table orders (id int primary key)")
        await servers.replayed()
        await servers.promote()

The two servers keep their ports, and swap their roles in `promote`. No step blocks the event loop.
"""

import asyncio
import os
import secrets
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import asyncpg

from streamfw_postgres.embedded.server import ServerState
from tests.helpers import eventually

from .postgres import NEWEST, Kind, OwnPostgres, cheap_verifier, own, run_directory

__all__ = ["BEFORE_UPGRADE", "Node", "Pair", "UpgradeRefused", "pair"]

_PROGRAMS_OF_17 = os.environ.get("TEST_POSTGRES17_PROGRAMS")
BEFORE_UPGRADE = Kind("postgres17", lambda _: Path(_PROGRAMS_OF_17)) if _PROGRAMS_OF_17 else NEWEST
"""What `Pair.upgrade` starts from. ``pg_upgrade`` also works within one version, and then needs no second server.

``scripts/newest-servers postgres`` sets the variable to conda-forge's Postgres 17.
"""

# The target of an upgrade needs lz4 if a column uses it, and the embedded server has none. So the old one chooses none.
_WITHOUT_LZ4 = """
create function without_lz4() returns event_trigger language plpgsql security definer as
  $$ begin update pg_catalog.pg_attribute set attcompression = '' where attcompression = 'l'; end $$;
create event trigger without_lz4 on ddl_command_end when tag in ('ALTER TABLE') execute function without_lz4();
"""
PHYSICAL_SLOT = "standby"
_PATIENCE = 60


class UpgradeRefused(Exception):
    """``pg_upgrade`` has failed. The text has its output and its reports."""


class Node:
    """One of the servers. Each statement has a connection of its own, as the superuser, so restarts do no harm."""

    def __init__(self, own: OwnPostgres) -> None:
        self.own = own
        self.facts = own.facts.over_tcp()
        self.address = f"127.0.0.1:{self.facts.port}"

    @property
    def is_running(self) -> bool:
        return self.own.server.state() is ServerState.READY

    async def _call(self, method: str, sql: str, *arguments: object) -> Any:
        connection = await self.facts.connect()
        try:
            return await getattr(connection, method)(sql, *arguments)
        finally:
            connection.terminate()

    async def execute(self, sql: str, *arguments: object) -> None:
        await self._call("execute", sql, *arguments)

    async def fetch(self, sql: str, *arguments: object) -> Any:
        return await self._call("fetch", sql, *arguments)

    async def fetchval(self, sql: str, *arguments: object) -> Any:
        return await self._call("fetchval", sql, *arguments)

    async def set(self, **settings: str | None) -> None:
        """Change settings by ``alter system``, and wait until the server has read them. `None` resets one."""
        for name, value in settings.items():
            literal = "default" if value is None else "'{}'".format(value.replace("'", "''"))
            await self.execute(f"alter system set {name} = {literal}")
        loaded = await self.fetchval("select pg_conf_load_time() from pg_reload_conf()")
        await eventually(lambda: self.fetchval("select pg_conf_load_time() > $1 from pg_reload_conf()", loaded))

    async def start(self) -> None:
        await asyncio.to_thread(self.own.start)

    async def stop(self) -> None:
        await asyncio.to_thread(self.own.stop)

    async def restart(self) -> None:
        await asyncio.to_thread(self.own.restart)

    async def crash(self) -> None:
        """End it without a checkpoint, and without sending the rest of its log."""
        await asyncio.to_thread(self.own.crash)

    async def slots(self) -> list[str]:
        """Return the names of its logical slots."""
        rows = await self.fetch("select slot_name from pg_replication_slots where slot_type = 'logical' order by 1")
        return [row["slot_name"] for row in rows]

    async def drop_slot(self, name: str) -> None:
        """Drop a slot, also under its reader."""
        end = "select pg_terminate_backend(active_pid, 5000) from pg_replication_slots where slot_name = $1"
        drop = "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = $1"

        async def is_dropped() -> bool:
            await self.execute(end, name)
            with suppress(asyncpg.ObjectInUseError):
                await self.execute(drop, name)
            return name not in await self.slots()

        await eventually(is_dropped, _PATIENCE)


class Pair:
    """`primary` and `standby`. The standby is stopped after `promote`, `restore` and `upgrade`, until `rebuild`."""

    def __init__(self, primary: OwnPostgres, standby: OwnPostgres) -> None:
        self.primary = Node(primary)
        self.standby = Node(standby)
        self._standby_settings: dict[str, str] = {}
        self._primary_settings: dict[str, str] = {}
        self._conninfo: str | None = None
        self._frozen_sender: int | None = None

    @property
    def url(self) -> str:
        """The URL of whichever server accepts writes. The present standby comes first."""
        facts = self.primary.facts
        hosts = f"{self.standby.address},{self.primary.address}"
        login = f"{facts.user}:{quote(facts.password)}"
        return f"postgres://{login}@{hosts}/{facts.database}?target_session_attrs=read-write"

    @property
    def log_host(self) -> str:
        return self.standby.address

    # -- settings

    async def configure(
        self, *, feedback: bool = True, physical_slot: bool = True, sync_slots: bool = False, hold_back: bool = False
    ) -> None:
        """Set what reading from the standby and failover slots need. `rebuild` sets it again.

        The options stand for ``hot_standby_feedback``, ``primary_slot_name``, ``sync_replication_slots`` and
        ``synchronized_standby_slots``.
        """
        self._standby_settings = {
            "hot_standby_feedback": "on" if feedback else "off",
            "primary_slot_name": PHYSICAL_SLOT if physical_slot else "",
            "sync_replication_slots": "on" if sync_slots else "off",
        }
        self._primary_settings = {"synchronized_standby_slots": PHYSICAL_SLOT if hold_back else ""}
        await self._create_physical_slot()
        await self.standby.set(**self._standby_settings)
        await self.primary.set(**self._primary_settings)
        await self._streams()

    async def _create_physical_slot(self) -> None:
        exists = await self.primary.fetchval(
            "select true from pg_replication_slots where slot_name = $1", PHYSICAL_SLOT
        )
        if self._standby_settings.get("primary_slot_name") and not exists:
            await self.primary.execute("select pg_create_physical_replication_slot($1, true)", PHYSICAL_SLOT)

    # -- waiting

    async def _streams(self) -> None:
        streams = "select true from pg_stat_wal_receiver where status = 'streaming' and coalesce(slot_name, '') = $1"
        slot = self._standby_settings.get("primary_slot_name", "")
        await eventually(lambda: self.standby.fetchval(streams, slot), _PATIENCE)

    async def replayed(self) -> None:
        """Wait until the standby has replayed all that the primary has committed."""
        end = await self.primary.fetchval("select pg_current_wal_flush_lsn()")
        await eventually(lambda: self.standby.fetchval("select pg_last_wal_replay_lsn() >= $1", end), _PATIENCE)

    async def slots_synced(self) -> None:
        """Wait until the standby has a lasting copy of each failover slot. Their readers have to run."""
        names = await self.primary.fetchval("select array_agg(slot_name) from pg_replication_slots where failover")
        assert names, "the primary has no failover slot"
        copies = "select count(*) from pg_replication_slots where synced and not temporary and slot_name = any($1)"

        async def are_synced() -> bool:
            await self.primary.execute("select pg_log_standby_snapshot()")  # a copy lasts once the slot has moved on
            await self.standby.execute("select pg_reload_conf()")  # wakes the worker, which naps for up to 30 s
            return bool(await self.standby.fetchval(copies, names) == len(names))

        await eventually(are_synced, _PATIENCE)

    async def feedback_stored(self) -> None:
        """Wait until the primary keeps the rows that the standby's own slots need, also after a crash.

        Postgres takes up to 10 seconds and a checkpoint for that. Until then, it may invalidate a new slot.
        """
        kept = "select catalog_xmin is not null from pg_replication_slots where slot_name = $1"
        await self.standby.execute("select pg_reload_conf()")  # sends the feedback now
        await eventually(lambda: self.primary.fetchval(kept, PHYSICAL_SLOT), _PATIENCE)
        await self.primary.execute("checkpoint")

    # -- the link

    async def cut_off(self, *, silently: bool = False) -> None:
        """Keep the log from the standby, which goes on answering.

        With `silently`, the standby believes that it still streams. Call `reconnect` before the primary stops then.
        """
        if silently:
            sender = "select pid from pg_stat_replication where application_name = 'walreceiver'"
            self._frozen_sender = await self.primary.fetchval(sender)
            os.kill(self._frozen_sender, signal.SIGSTOP)
            return
        self._conninfo = self._conninfo or await self.standby.fetchval("show primary_conninfo")
        await self.standby.set(primary_conninfo=f"host={self.standby.own.server.home / 'nowhere'} dbname=postgres")
        await eventually(lambda: self.standby.fetchval("select count(*) = 0 from pg_stat_wal_receiver"), _PATIENCE)

    async def reconnect(self) -> None:
        self._signal_frozen_sender(signal.SIGCONT)
        if self._conninfo is not None:
            await self.standby.set(primary_conninfo=self._conninfo)
            self._conninfo = None
        await self._streams()

    def _signal_frozen_sender(self, how: signal.Signals) -> None:
        if self._frozen_sender is not None:
            with suppress(ProcessLookupError):
                os.kill(self._frozen_sender, how)
            self._frozen_sender = None

    # -- steps that leave one server

    async def promote(self, *, planned: bool = False) -> None:
        """End the primary, and promote the standby. Only a `planned` end sends the rest of the log first."""
        if planned:
            self._signal_frozen_sender(signal.SIGCONT)
            await self.primary.stop()
        else:
            self._signal_frozen_sender(signal.SIGKILL)
            await self.primary.crash()
        await self.standby.set(synchronous_standby_names=None, synchronized_standby_slots=None)
        assert await self.standby.fetchval("select pg_promote()")
        self.primary, self.standby = self.standby, self.primary

    async def rebuild(self) -> None:
        """Make a new standby from a base backup of the primary, at the standby's address."""
        await self.standby.crash()
        self._conninfo = None
        data = self.standby.own.server.data
        shutil.rmtree(data)
        await self._create_physical_slot()
        await asyncio.to_thread(self.primary.own.back_up, data, for_standby=True)
        with (data / "postgresql.auto.conf").open("a") as file:
            file.writelines(f"{name} = '{value}'\n" for name, value in self._standby_settings.items())
        await self.standby.start()
        await self._streams()
        if self._primary_settings:
            await self.primary.set(**self._primary_settings)

    async def back_up(self, *, with_slots: bool = False) -> Path:
        """Take a base backup of the primary, which lacks the slots, or a snapshot of its disk, which has them."""
        server = self.primary.own
        backup = server.server.home / f"backup-{secrets.token_hex(4)}"
        if with_slots:
            await self.primary.execute("checkpoint")
        await asyncio.to_thread(server.copy_disk if with_slots else server.back_up, backup)
        return backup

    async def restore(self, backup: Path, *, new_timeline: bool = True) -> None:
        """Replace the primary's data by the backup, which is used up."""
        await self.standby.crash()
        await asyncio.to_thread(self.primary.own.restore, backup, new_timeline=new_timeline)
        await self.primary.set(synchronized_standby_slots=None)

    async def upgrade(self) -> None:
        """Stop both servers, run ``pg_upgrade`` to the newest version, and start the primary.

        After `UpgradeRefused`, both servers run as before.
        """
        has_checksums = await self.primary.fetchval("select current_setting('data_checksums')::bool")
        await self.primary.stop()
        await self.standby.stop()
        try:
            await asyncio.to_thread(_upgrade, self.primary.own, has_checksums)
        except UpgradeRefused:
            await self.primary.start()
            await self.standby.start()
            raise
        self.standby.own.become(NEWEST)
        await self.primary.start()


def _upgrade(old: OwnPostgres, has_checksums: bool) -> None:
    server, account = old.server, old.server.account
    programs, work = NEWEST.binaries(account), server.home / "upgrade"
    work.mkdir()
    os.chown(work, account.uid, account.gid)

    def run(program: str, *arguments: str | Path) -> None:
        done = subprocess.run(
            [programs / program, *arguments],
            env={"PGPASSWORD": old.facts.password, "PATH": os.defpath},
            cwd=work,
            capture_output=True,
            text=True,
            check=False,
            **account.run_as(),
        )
        if done.returncode:
            reports = "".join(path.read_text() for path in work.rglob("*.txt"))
            raise UpgradeRefused(f"{done.stdout}{done.stderr}{reports}")

    try:
        new = work / "data"
        locale = ("-E", "UTF8", "--locale=C", "--locale-provider=builtin", "--builtin-locale=C.UTF-8")
        checksums = "--data-checksums" if has_checksums else "--no-data-checksums"
        run("initdb", "-D", new, "-U", server.user, "-A", "trust", "--no-sync", checksums, *locale)
        options = "-c wal_level=logical -c max_replication_slots=20 -c fsync=off"
        clusters = ("-b", old.binaries, "-B", programs, "-d", server.data, "-D", new, "-o", options, "-O", options)
        run("pg_upgrade", *clusters, "-U", server.user, "--no-sync", "--no-statistics")
        shutil.copyfile(server.data / "pg_hba.conf", new / "pg_hba.conf")
        shutil.rmtree(server.data)
        new.rename(server.data)
    finally:
        shutil.rmtree(work)
    old.become(NEWEST)


@asynccontextmanager
async def pair(kind: Kind = NEWEST, *, settings: Mapping[str, str] | None = None) -> AsyncIterator[Pair]:
    """Start a primary and a standby that streams from it, with Postgres's defaults: see `Pair.configure`."""
    directory = run_directory(f"pair-{secrets.token_hex(4)}")  # which the account of `pg_upgrade` can enter
    settings = {
        "wal_retrieve_retry_interval": "100ms",
        "max_connections": "100",
        "wal_keep_size": "128MB",
        **(settings or {}),
    }
    with ExitStack() as stack:
        primary = await asyncio.to_thread(stack.enter_context, own(kind, directory, settings=settings))
        await primary.facts.administer(f"alter role postgres password '{cheap_verifier(primary.facts.password)}'")
        if kind is BEFORE_UPGRADE and kind is not NEWEST:
            await primary.facts.administer(_WITHOUT_LZ4)
        servers = Pair(primary, await asyncio.to_thread(stack.enter_context, primary.standby()))
        stack.callback(servers.standby.own.crash)
        stack.callback(servers.primary.own.crash)
        stack.callback(servers._signal_frozen_sender, signal.SIGCONT)
        await servers._streams()
        yield servers
