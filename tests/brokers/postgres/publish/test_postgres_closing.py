"""Publishes that are under way when their connection is closed."""

import asyncio

import pytest

from streamfw.errors import OutcomeUnknown, Unavailable
from streamfw.testing.conformance._kit import outgoing
from streamfw_postgres import PostgresBroker
from tests.helpers import eventually

WAITS = "select count(*) from pg_locks l join pg_database d on d.oid = l.database where not granted and datname = $1"


@pytest.mark.slow
async def test_each_caller_learns_whether_its_message_may_be_stored(database, migrated):
    locker = await database.connect()
    try:
        async with PostgresBroker(database.dsn, command_timeout=600).connect() as connection:
            assert not await connection.publish([outgoing("orders", b"before")])
            await locker.execute("begin; lock table streamfw.message")
            sent = asyncio.create_task(connection.publish([outgoing("orders", b"sent")]))
            await eventually(lambda: locker.fetchval(WAITS, database.database))
            queued = asyncio.create_task(connection.publish([outgoing("orders", b"queued")]))
            await asyncio.sleep(0)
        assert [type(error) for error in (*await sent, *await queued)] == [OutcomeUnknown, Unavailable]
        await locker.execute("rollback")
        assert not await locker.fetchval("select count(*) from streamfw.message where body = 'queued'")
    finally:
        await locker.close()
