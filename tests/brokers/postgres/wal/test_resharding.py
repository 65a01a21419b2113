"""The number of shards changes."""

import asyncio
import itertools
import math
import sys
from collections import defaultdict
from contextlib import asynccontextmanager, suppress

import pytest

from streamfw import App, Message, subscriber
from streamfw.errors import BrokerRefused
from streamfw.inbox import Inbox
from streamfw_postgres import Change, PostgresBroker, Wal
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from tests.helpers import eventually
from tests.services.postgres_pair import pair

from .kit import Order, app_of, reshard

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("migrated")]

ROWS = 12
newest = pytest.mark.parametrize("server", ["database"], indirect=True)


class Mirror:
    """The versions of each row in the order of their handling, and the message ids of each version."""

    def __init__(self, server, **options):
        self.server, self.options = server, options
        self.seen, self.ids, self.operations = defaultdict(list), defaultdict(set), []
        self.written = 0
        self.open = asyncio.Event()
        self.open.set()

    def handler(self, shards):
        @subscriber(Wal("orders", shards=shards, **self.options), ordered_by="key", workers=16)
        async def handle(change: Change[Order], message: Message) -> None:
            self.operations.append(change.operation)
            if (row := change.after) is not None:
                self.ids[row.id, row.item].add(message.message_id)
                if row.id % 2:
                    await self.open.wait()
                    await asyncio.sleep(0.003)  # so that shards advance at different speeds
                self.seen[row.id].append(int(row.item))

        return handle

    def app(self, shards, **options):
        return app_of(self.server, self.handler(shards), **options)

    async def write(self, sql):
        await sql.execute(
            "insert into orders select g, $1 from generate_series(1, $2) g on conflict (id) do update set item = $1",
            *(str(self.written + 1), ROWS),
        )
        self.written += 1

    @asynccontextmanager
    async def writing(self, most_lag=math.inf):
        """Write slowly while more than `most_lag` versions wait, which a slow machine would take long to work off."""

        async def steadily():
            while not done:
                await self.write(sql)
                lag = self.written - len(self.seen[1])
                await asyncio.sleep(0.25 if lag > most_lag else 0.02)

        sql, done = await self.server.connect(), False
        task = asyncio.create_task(steadily())
        try:
            yield
        finally:
            done = True
            await task
            await sql.close()

    async def complete(self):
        """Each version has come under one id, none has overtaken an earlier one, and the newest came last."""
        await eventually(lambda: all(self.seen[row][-1:] == [self.written] for row in range(1, ROWS + 1)))
        for versions in self.seen.values():
            assert list(dict.fromkeys(versions)) == list(range(1, self.written + 1))
        assert {len(ids) for ids in self.ids.values()} == {1}
        assert len(set().union(*self.ids.values())) == len(self.ids)


async def _has_slots(sql, count):
    names = "select array(select slot_name from pg_replication_slots where database = current_database() order by 1)"
    slots, publications = await sql.fetchval(names), await sql.fetchval("select array_agg(pubname) from pg_publication")
    return len(slots) == count and slots == sorted(publications)


async def _gaps(sql):
    return await sql.fetch("select slot, gaps from streamfw.slot_record where gaps <> '{}'")


async def _until_refused(app):
    with pytest.raises(BrokerRefused, match=r"divided into \d shards, and the app has .* `streamfw postgres reshard"):
        async with app.running():
            await asyncio.sleep(60)


@pytest.mark.long
@pytest.mark.parametrize(
    ("server", "counts"),
    [("database15", (1, 3, 2)), pytest.param("database", (4, 2, 5, 1, 2), marks=pytest.mark.repetition)],
    indirect=["server"],
)
async def test_a_rolling_deployment_under_steady_writes(server, sql, counts):
    await sql.execute("insert into orders values (0, '0')")
    mirror = Mirror(server, snapshot=True)
    apps = [mirror.app(counts[0], middleware=[Inbox()]) for _ in range(2)]
    running = [asyncio.create_task(_until_refused(app)) for app in apps]
    await eventually(lambda: mirror.seen.pop(0, None))
    mirror.ids.clear()
    await eventually(lambda: sql.fetchval("select count(*) = $1 from streamfw.table_copy where finished", counts[0]))
    async with mirror.writing(most_lag=20):
        for before, count in itertools.pairwise(counts):
            await eventually(lambda at=mirror.written: len(mirror.seen[1]) > at + 5)
            assert await reshard(mirror.app(count))
            apps = [mirror.app(count, middleware=[Inbox()]) for _ in range(2)]
            old, running = running, [asyncio.create_task(_until_refused(app)) for app in apps]
            await asyncio.gather(*old, _until_refused(mirror.app(before)))
            await eventually(lambda count=count: _has_slots(sql, count))
    await mirror.complete()
    await eventually(lambda: all(app.health().ok for app in apps))
    for task in running:
        task.cancel()
    await asyncio.wait(running)
    assert mirror.operations.count("snapshot") == 1 and not await _gaps(sql)
    assert not await reshard(mirror.app(counts[-1]))


@newest
async def test_a_process_that_stands_by_notices_the_new_number(server, sql, monkeypatch):
    async def another_is_faster(reader):
        return False

    monkeypatch.setattr("streamfw_postgres.wal.reader.LogReader._take_shard", another_is_faster)
    monkeypatch.setattr("streamfw_postgres.wal.reader._STATUS_INTERVAL", 0.1)
    mirror = Mirror(server)
    app = mirror.app(1)
    refused = asyncio.create_task(_until_refused(app))
    await eventually(lambda: [one.state for one in app.health().subscribers.values()] == ["standby"])
    assert await reshard(mirror.app(2))
    await refused


@pytest.mark.sampled
@newest
@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 1)])
async def test_waiting_changes_keep_their_ids_and_are_not_overtaken(server, sql, before, after):
    mirror = Mirror(server)
    mirror.open.clear()
    async with mirror.app(before, drain_timeout=0.05).running():
        await sql.execute("truncate orders")
        await mirror.write(sql)
        await eventually(lambda: len(mirror.ids) == ROWS)
    await sql.execute("truncate orders")  # only a table without shards has it published
    await mirror.write(sql)
    await reshard(mirror.app(after))
    await mirror.write(sql)
    with pytest.raises(BrokerRefused, match=f"has not ended. Run the app with shards={after}"):
        await reshard(mirror.app(2))
    mirror.operations.clear()
    async with mirror.app(after).running():
        await eventually(lambda: "insert" in mirror.operations)
        await asyncio.sleep(0.5)
        assert not any(item == "3" for _, item in mirror.ids)
        mirror.open.set()
        await mirror.complete()
        assert mirror.operations.count("truncate") == (before == 1)
        mirror.operations.clear()
        await sql.execute("truncate orders; insert into orders values (2, '4')")
        await eventually(lambda: "insert" in mirror.operations)
        assert mirror.operations.count("truncate") == (after == 1)
        await eventually(lambda: _has_slots(sql, after))


@newest
async def test_an_open_transaction_delays_the_change_and_no_writer(server, sql):
    mirror, other = Mirror(server), await server.connect()
    async with mirror.app(3).running():
        await mirror.write(sql)
    async with other.transaction():
        await other.execute("insert into orders values (100, '1')")
        changing = asyncio.create_task(reshard(mirror.app(2)))
        waits = r"select 1 from pg_stat_activity where datname = current_database() and query ~ '^\s*select virtualtr'"
        await eventually(lambda: sql.fetchval(waits))
        await mirror.write(sql)
        await other.execute("insert into orders select g, '1' from generate_series(101, 120) g")
        assert not changing.done()
    await other.close()
    await changing
    async with mirror.app(2).running():
        await eventually(lambda: [mirror.seen[row] for row in range(100, 121)] == [[1]] * 21)


@newest
async def test_refusals(server, sql):
    await sql.execute("insert into orders values (1, '1'); create table other (id int primary key, item text)")
    mirror = Mirror(server, snapshot=True, slot=server.database)
    mirror.open.clear()
    async with mirror.app(1, drain_timeout=0.05).running():
        await eventually(lambda: mirror.ids)
        with pytest.raises(BrokerRefused, match="'orders' is being copied"):
            await reshard(mirror.app(2))

    @subscriber(Wal("other", slot=server.database, shards=2))
    async def more(order: Order) -> None: ...

    with pytest.raises(BrokerRefused, match="has other tables than the app"):
        await reshard(app_of(server, mirror.handler(2), more))
    await sql.execute(f"alter publication {server.database} set (publish = 'insert')")
    with pytest.raises(BrokerRefused, match="has a gap"):
        await reshard(Mirror(server, slot=server.database).app(2))
    assert await _has_slots(sql, 1)


@pytest.mark.long
@pytest.mark.cases("repetition", before=3)
@newest
@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 2)])
async def test_the_command_may_end_at_each_statement(server, sql, monkeypatch, before, after):
    mirror, call = Mirror(server), DedicatedConnection._call

    async def dying(role, work, timeout):
        nonlocal left
        result = await call(role, work, timeout)
        if role._name == "changing the number of shards" and not (left := left - 1):
            raise asyncio.CancelledError
        return result

    async with mirror.app(before).running():
        pass
    monkeypatch.setattr(DedicatedConnection, "_call", dying)
    for statements in itertools.count(1):
        left = statements
        await mirror.write(sql)
        with suppress(asyncio.CancelledError):
            await reshard(mirror.app(after))
            break
    async with mirror.app(after).running():
        await mirror.write(sql)
        await mirror.complete()
        await eventually(lambda: _has_slots(sql, after))
    assert statements > 10 and not await _gaps(sql)


@pytest.mark.long
@pytest.mark.repetition
@pytest.mark.parametrize("way", ["log_host", "failover", "crash"])
async def test_with_a_standby(way):
    async with pair() as servers:
        await servers.configure(sync_slots=way == "failover", hold_back=way == "failover")
        mirror = Mirror(servers.primary.facts, failover=way == "failover")
        options = {"log_host": servers.log_host} if way == "log_host" else {}
        reader = servers.standby if way == "log_host" else servers.primary

        def app(shards):
            return App(
                mirror.handler(shards), name="a", broker=PostgresBroker(servers.url, auto_migrate=True, **options)
            )

        sql = await servers.primary.facts.connect()
        await sql.execute("create table orders (id int primary key, item text not null)")
        await sql.close()
        slots = "select count(*) = $1 from pg_replication_slots where slot_type = 'logical'"
        async with app(2).running():
            pass
        for count in (4, 3):
            async with mirror.writing():
                await reshard(app(count))
                await asyncio.sleep(0.2)
            async with app(count).running():
                await mirror.complete()
                await eventually(lambda count=count: reader.fetchval(slots, count))
                if way == "failover":
                    await servers.slots_synced()
        if way == "failover":
            await servers.promote(planned=True)
            await servers.primary.set(synchronized_standby_slots=None)
        elif way == "crash":  # each slot goes back to where it was last saved
            await servers.primary.crash()
            await servers.primary.start()
        mirror.server, handled = servers.primary.facts, {row: len(seen) for row, seen in mirror.seen.items()}
        async with app(3).running():
            async with mirror.writing():
                await asyncio.sleep(0.2)
            await mirror.complete()
        for row, seen in mirror.seen.items():
            assert seen[handled[row] :] == list(range(seen[handled[row]], mirror.written + 1))
        assert not await _gaps(servers.primary)


@pytest.mark.long
@newest
async def test_the_commands(server, sql, tmp_path):
    async def run(*arguments):
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "streamfw.cli", *arguments, cwd=tmp_path, stdout=asyncio.subprocess.PIPE
        )
        said = (await process.communicate())[0].decode()
        assert process.returncode == 0, said
        return said

    slot = f"streamfw_{server.database}"
    async with Mirror(server, slot=slot).app(1).running():
        pass
    (tmp_path / "shop.py").write_text(
        "from streamfw import App, subscriber\nfrom streamfw_postgres import Change, Wal\n"
        f"@subscriber(Wal('orders', slot={slot!r}, shards=2))\nasync def handle(change: Change): ...\n"
        f"app = App(handle, name='default', broker={server.dsn!r})"
    )
    await run("postgres", "migrate", "--app", "shop:app")
    assert "executed alter publication" in await run("postgres", "reshard", "--app", "shop:app")
    async with Mirror(server, slot=slot).app(2).running():
        await eventually(lambda: sql.fetchval("select bool_and(passed) from streamfw.shard_handover"))
    (tmp_path / "capture.toml").write_text(
        f"source = {server.dsn!r}\ntarget = 'memory://'\ntables = ['orders']\ngroup = {server.database!r}\nshards = 3"
    )
    assert "executed alter publication" in await run("capture", "capture.toml", "--reshard")
    assert await _has_slots(sql, 3)
