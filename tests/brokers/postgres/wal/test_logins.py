"""The replication connection logs in like all others."""

import asyncpg
import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused
from streamfw_postgres import PostgresBroker, Wal, migrate
from tests.helpers import eventually
from tests.services.pgbouncer import pgbouncer

from .mirrors import SLOTS, Follower, newest

pytestmark = pytest.mark.slow

SENDER = f"select active_pid from {SLOTS}"


def following(server, url, **options):
    seen = set()

    @subscriber(Wal("orders", snapshot=True))
    async def take(row: dict) -> None:
        seen.add(row["id"])

    return App(take, name=server.database, broker=PostgresBroker(url, **options)), seen


@pytest.mark.parametrize("server", ["database15"], indirect=True)
async def test_a_narrow_role_whose_password_rotates_over_bound_tls(server, sql, tmp_path, monkeypatch):
    role, file = server.database, tmp_path / "password"
    await migrate(PostgresBroker(server.dsn))
    await sql.execute("insert into orders values (1, 'tea')")
    await Follower(server).run(sql)
    await server.administer(f"""create role {role} login replication password 'first';
        grant usage on schema streamfw to {role}; grant select on orders to {role};
        grant select, insert, update, delete on all tables in schema streamfw to {role}""")
    file.write_text("first\n")
    monkeypatch.setenv("SSL_CERT_FILE", str(server.ca))
    url = f"postgres://{role}@localhost:{server.port}/{server.database}?sslrootcert=system&channel_binding=require"
    app, seen = following(server, f"{url}&keepalives=1", password_file=str(file))
    async with app.running():
        await eventually(lambda: seen == {1}, 60)
        await server.administer(f"alter role {role} password 'second'")
        await server.administer(f"select pg_terminate_backend(({SENDER}), 60000)")
        await sql.execute("insert into orders values (2, 'tea')")
        await eventually(lambda: "password authentication failed" in repr(app.health()), 60)
        file.write_text("second\n")
        await eventually(lambda: seen == {1, 2} and app.health().ok, 60)


@pytest.mark.pgbouncer
@newest
async def test_the_log_is_read_past_a_pooler(server, sql):
    await sql.execute("insert into orders values (1, 'tea')")
    with pgbouncer(server, "transaction") as pooled:
        with pytest.raises(BrokerRefused, match="set direct_url"):
            async with following(server, pooled.dsn, auto_migrate=True)[0].running():
                pass
        app, seen = following(server, pooled.dsn, auto_migrate=True, direct_url=server.dsn)
        async with app.running():
            await eventually(lambda: seen == {1}, 60)
            await sql.execute("insert into orders values (2, 'tea')")
            await eventually(lambda: seen == {1, 2}, 60)


async def test_postgres_13_is_refused(database, monkeypatch):
    version = asyncpg.types.ServerVersion(13, 0, 20, "final", 0)
    monkeypatch.setattr(asyncpg.Connection, "get_server_version", lambda self: version)
    with pytest.raises(BrokerRefused, match="version 13, and streamfw needs 14"):
        await migrate(PostgresBroker(database.dsn))
