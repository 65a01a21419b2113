"""What an operator or a provider can do to the servers of one case: refuse logins, fail over, and limit a queue."""

import asyncio
import shutil
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

from tests.services._rabbit_control import term

from . import logins

_TRANSACTIONS = "do 'begin for n in 1..600 loop perform pg_current_xact_id(); commit; end loop; end'"
_COLUMNS = """
select table_name, group_concat('`', column_name, '`') from information_schema.columns
where table_schema = database() and extra not like '%VIRTUAL%' and extra not like '%STORED%' group by table_name"""


class Levers:
    """`site_of` sets the parts that the case has. `postgres`, `redis` and `nats` are servers of the case's own."""

    def __init__(self, case, site, admin, mysql):
        self._case, self._site, self._mysql = case, site, mysql
        self.admin = admin
        self.postgres = self.redis = self.nats = self.vhost = None

    # -- a passing refusal

    @asynccontextmanager
    async def refusing(self):
        """All servers answer, but refuse new logins. Postgres also ends the sessions of the apps."""
        async with AsyncExitStack() as stack:
            for database in {one.database for one in self._site.direct.values()}:
                await self.admin.execute(f"alter database {database} allow_connections false")
                stack.push_async_callback(self.admin.execute, f"alter database {database} allow_connections true")
                sessions = "from pg_stat_activity where datname = $1 and usename in ('service', 'neighbour')"
                await self.admin.execute(f"select pg_terminate_backend(pid) {sessions}", database)
            refusal = self._broker_refusing()
            await asyncio.to_thread(refusal.__enter__)
            stack.push_async_callback(asyncio.to_thread, refusal.__exit__, None, None, None)
            yield

    @contextmanager
    def _broker_refusing(self):
        source = self._case.source
        if source == "mysql":
            self._mysql.sql(f"alter user {self._site.mysql.user} account lock")
            yield
            self._mysql.sql(f"alter user {self._site.mysql.user} account unlock")
        elif source == "redis":
            with self.redis.client() as client:
                users = client.acl_users()
                for user in users:
                    client.execute_command("ACL", "SETUSER", user, "off")
                yield
                for user in users:
                    client.execute_command("ACL", "SETUSER", user, "on")
        elif source == "nats":
            password, self.nats.password = self.nats.password, "another"
            self.nats.reload()
            yield
            self.nats.password = password
            self.nats.reload()
        elif source in ("rabbit", "stream"):
            vhost = term(self.vhost.vhost)
            self.vhost.evaluate(f'ok = rabbit_vhost_limit:set({vhost}, [{{<<"max-connections">>, 0}}], <<>>)')
            yield
            self.vhost.evaluate(f"ok = rabbit_vhost_limit:clear({vhost}, <<>>)")
        else:
            yield

    # -- a full queue

    @asynccontextmanager
    async def full(self, queue):
        """RabbitMQ refuses what is published to this queue, which must have messages."""
        await asyncio.to_thread(self._limit, queue, 1)
        yield
        await asyncio.to_thread(self._limit, queue, 100_000)  # without any limit, 3.10 would go on refusing a channel

    def _limit(self, queue, length):
        rules = f'[{{<<"max-length">>, {length}}}, {{<<"overflow">>, <<"reject-publish">>}}]'
        policy = f'{term(self.vhost.vhost)}, <<"full">>, {term(f"^{queue}$")}, {rules}, 0, <<"queues">>, <<>>'
        self.vhost.evaluate(f"ok = rabbit_policy:set({policy})")

    # -- a failover

    async def stop_replication(self):
        """Return a blocking function that replaces the server by a standby, which has only what was written so far.

        That server is the broker if it is MySQL, Redis or NATS, and otherwise Postgres with all databases of the case.
        """
        if self._case.source == "mysql":
            return await asyncio.to_thread(self._standby_of_mysql)
        if self._case.source == "redis":
            return await asyncio.to_thread(self._standby_of_redis)
        if self._case.source == "nats":
            return await asyncio.to_thread(self._standby_of_nats)
        copy = self.postgres.server.data.with_name("standby")
        await self.admin.execute("checkpoint")  # otherwise the sequences of the copy would skip values
        await asyncio.to_thread(self.postgres.copy_disk, copy)
        await self.admin.execute(_TRANSACTIONS)  # of other programs, which the standby lacks too
        return lambda: self.postgres.restore(copy, new_timeline=True)

    def _standby_of_redis(self):
        files = self.redis.home / "appendonlydir"
        earlier = {file: file.read_bytes() for file in files.iterdir()}

        def promote():
            self.redis.kill()
            for file, content in earlier.items():
                file.write_bytes(content)
            self.redis.start()
            if self._case.neighbours == "login":
                logins.on_redis(self.redis.url, self._site.name)

        return promote

    def _standby_of_nats(self):
        """A power cut loses what the server has not synced."""
        data, synced = self.nats.home / "data", self.nats.home / "synced"
        self.nats.freeze()
        shutil.copytree(data, synced)
        self.nats.thaw()

        def promote():
            self.nats.kill()
            shutil.rmtree(data)
            synced.rename(data)
            self.nats.start()

        return promote

    def _standby_of_mysql(self):
        """The server is shared, so the rows and the counters of the case's database are put back."""
        database = self._site.mysql
        with database.connect() as connection, connection.cursor() as cursor:
            cursor.execute(_COLUMNS)
            columns, rows = dict(cursor.fetchall()), {}
            cursor.execute("start transaction with consistent snapshot")
            for table, names in columns.items():
                cursor.execute(f"select {names} from {table}")
                rows[table] = cursor.fetchall()

        def promote():
            database.kill_sessions()
            with database.connect() as connection, connection.cursor() as cursor:
                cursor.execute("set foreign_key_checks = 0")
                for table, names in columns.items():
                    cursor.execute(f"delete from {table}")
                    slots = ", ".join(["%s"] * len(names.split(",")))
                    cursor.executemany(f"insert into {table} ({names}) values ({slots})", rows[table])
                for table in ("streamfw_message", "effect"):
                    cursor.execute(f"alter table {table} auto_increment = 1")  # or behind its last row

        return promote
