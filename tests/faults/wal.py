"""Kills processes that follow a table, their connections, and the server; see `wal_member`."""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import asyncpg

from streamfw_postgres import PostgresBroker, migrate
from tests.faults.pace import Pace
from tests.faults.plan import fault_plan
from tests.faults.processes import Processes
from tests.faults.wal_member import MODES, Mode
from tests.helpers import eventually, worked_off
from tests.services.postgres import OwnPostgres, Postgres

__all__ = ["Noted", "wal_run"]

MEMBERS, KEYS, PARCELS = 3, 20, 3_000
_SLOTS = "from pg_replication_slots where slot_name like 'streamfw_count%'"
_END_READERS = f"select pg_terminate_backend(active_pid) {_SLOTS} and active"
_KILLED, _ENDED, _SERVER = "killed", "log connections ended by the server", "servers killed"
_AWAY = (
    *(OSError, asyncpg.InterfaceError, asyncpg.InternalClientError),
    *(asyncpg.PostgresConnectionError, asyncpg.OperatorInterventionError),
)
_DIFFERENT = """
select count(*) from (select * from parcel) p full join parcel_copy c using (id)
where p.version is distinct from c.version"""


@dataclass(frozen=True, slots=True)
class Noted:
    """The versions that were noted for each key, in order, and the faults. `different`: how many rows of the copied
    table."""

    versions: int
    different: int
    noted: dict[int, list[int]]
    faults: Counter[str]

    @property
    def wrong(self) -> str:
        """What is wrong, or nothing."""
        if self.different:
            return f"{self.different} rows of the copied table are wrong"
        for key in range(KEYS):
            found = self.noted.get(key, [])
            if found != list(range(self.versions)):
                missing, twice = sorted(set(range(self.versions)) - set(found)), len(found) - len(set(found))
                return f"key {key}: missing {missing[:5]}, {twice} twice, in order: {found == sorted(found)}"
        return ""


class Admin:
    """A connection that survives the server. Its statements must allow a repetition."""

    def __init__(self, database: Postgres) -> None:
        self._database = database
        self._connection: asyncpg.Connection[Any] | None = None

    async def __call__(self, method: str, sql: str, *values: Any) -> Any:
        """Call a method of the connection, such as ``fetchval``."""
        for _ in range(600):
            try:
                if self._connection is None or self._connection.is_closed():
                    self._connection = await self._database.connect()
                return await getattr(self._connection, method)(sql, *values)
            except _AWAY:
                if self._connection is not None:
                    self._connection.terminate()
                await asyncio.sleep(0.1)
        raise AssertionError("the server does not come back")

    def close(self) -> None:
        if self._connection is not None:
            self._connection.terminate()


async def wal_run(
    database: Postgres,
    directory: Path,
    *,
    seed: int,
    versions: int,
    faults: int,
    mode: Mode = "leader",
    server: OwnPostgres | None = None,
) -> Noted:
    """Change each of the rows `versions` times, and kill a process, its connection or the `server`, `faults` times.
    Meanwhile another table is copied and changed, except in the mode ``fanout``. The tables are new."""
    await migrate(PostgresBroker(database.dsn))
    admin = Admin(database)
    await admin(
        "execute",
        """
drop table if exists counter, noted, parcel, parcel_copy; delete from streamfw.table_copy;
create table counter (id int primary key, version int not null);
create table noted (place bigserial, id int, version int);
create table parcel (id int primary key, version int not null);
create table parcel_copy (id int primary key, version int not null)""",
    )
    await admin("execute", "insert into parcel select g, 0 from generate_series(1, $1::int) g", PARCELS)
    chance, pace = random.Random(seed), Pace(versions, faults)
    places: dict[str, str] = {}  # of the members that are alive, because each reader of a fan-out has its own slot

    def arguments(log: Path) -> list[str]:
        place = next(str(n) for n in range(MEMBERS) if str(n) not in places.values())
        places[log.stem] = place
        return [database.dsn, str(log), mode, place]

    members = Processes(directory, "wal_member", arguments, "follower")
    done: Counter[str] = Counter()
    try:
        for _ in range(MEMBERS):
            await members.start()
        await eventually(lambda: admin("fetchval", f"select count(*) = $1 {_SLOTS} and active", MODES[mode]))
        async with asyncio.TaskGroup() as writing:
            writing.create_task(_write(database, versions, 0.5 * faults / versions, pace))
            for kind in fault_plan({_KILLED: 13, _ENDED: 6, _SERVER: int(server is not None)}, faults, chance):
                await asyncio.sleep(chance.uniform(0.2, 0.8))
                members.check()
                if kind == _SERVER:
                    await asyncio.to_thread(server.kill)
                    await asyncio.to_thread(server.start)
                elif kind == _ENDED:
                    await eventually(lambda: admin("fetch", _END_READERS))
                else:
                    name = chance.choice(members.names)
                    await members.until_begun(name)
                    await members.kill(name)
                    del places[name]
                    await members.start()
                done[kind] += 1
                pace.fault_is_over()
        await _reached(lambda: admin("fetchval", "select $1 - count(*) from noted", KEYS * versions))
        if mode != "fanout":
            await _reached(lambda: admin("fetchval", _DIFFERENT))
        await asyncio.sleep(1.0)  # for what might come twice
        await members.end()
        noted: dict[int, list[int]] = defaultdict(list)
        for row in await admin("fetch", "select id, version from noted order by place"):
            noted[row["id"]].append(row["version"])
        different = 0 if mode == "fanout" else await admin("fetchval", _DIFFERENT)
    finally:
        await members.abandon()
        await _drop(admin)
        admin.close()
    return Noted(versions, different, dict(noted), done)


async def _reached(left: Callable[[], Awaitable[int]]) -> None:
    """Wait for the end of the work. If it does not come, `Noted.wrong` says what is missing."""
    try:
        await worked_off(left)
    except AssertionError:
        pass


async def _write(database: Postgres, versions: int, pause: float, pace: Pace) -> None:
    admin = Admin(database)
    rows = "insert into counter select g, 0 from generate_series(0, $1::int - 1) g on conflict do nothing"
    try:
        await admin("execute", rows, KEYS)
        for version in range(1, versions):
            await pace.turn(version)
            await admin("execute", "update counter set version = $1 where version < $1", version)
            await admin("execute", "update parcel set version = $1 where id % 500 = $1 % 500", version)
            await admin("execute", "delete from parcel where id = $1", 7 * version)
            await admin("execute", "insert into parcel values ($1, 0) on conflict do nothing", PARCELS + version)
            await asyncio.sleep(pause)
    finally:
        admin.close()


async def _drop(admin: Admin) -> None:
    for _ in range(50):
        await admin("fetch", f"select pg_drop_replication_slot(slot_name) {_SLOTS} and not active")
        if not await admin("fetchval", f"select count(*) {_SLOTS}"):
            return
        await asyncio.sleep(0.1)
