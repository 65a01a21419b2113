"""A queue that is created again has none of the old messages, also if its log stays for another group."""

import pytest

from streamfw.brokerkit.shared.reader import SharedReader
from streamfw.contracts.logs import Removed
from streamfw.contracts.store.journals import JournalStore
from streamfw.errors import BrokerError
from streamfw.features.sqs.contracts import Definition, SqsStore
from streamfw.message import Outgoing
from streamfw_postgres import Log, PostgresBroker

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.usefixtures("migrated")]


def message(body):
    return [Outgoing(name="q", body=body, message_id=body.decode())]


async def created(catalog):
    await catalog.create("q", Definition(b"secret", {}, {}), None, cooldown=0)
    return await catalog.get("q")


async def received(queue):
    reader = await queue.open()
    try:
        return [one.body for one in await reader.receive(10, 0.001)]
    finally:
        await reader.close()


@pytest.fixture
async def connection(database):
    async with PostgresBroker(database.dsn, auto_migrate=True).connect() as connection:
        yield connection


@pytest.fixture
async def catalog(connection):
    return await SqsStore.of(connection).sqs_catalog()


@pytest.fixture
async def old(connection, catalog):
    queue = await created(catalog)
    await JournalStore.of(connection).open_journal(connection.log_tables["q"].identity, "audit")
    await queue.append(message(b"old"))
    assert await received(queue) == [b"old"]
    return queue


async def has_only_new_messages(queue):
    await queue.append(message(b"new"))
    return await received(queue) == [b"new"]


async def test_a_server_that_has_not_heard_of_the_deletion_cannot_join(catalog, old):
    await old.delete()
    with pytest.raises(Removed):
        await received(old)
    new = await created(catalog)
    with pytest.raises(Removed):
        await received(old)
    assert await has_only_new_messages(new)


@pytest.mark.parametrize("queue_first", [False, True])
async def test_a_subscriber_that_restarts_does_not_bring_the_messages_back(connection, catalog, old, queue_first):
    await old.delete()
    if queue_first:
        await old.append(message(b"late"))
        await created(catalog)
    await (await SharedReader.open(await connection.open_log(Log("q")), JournalStore.of(connection), "sqs")).close()
    assert await has_only_new_messages(await created(catalog))


async def test_messages_that_arrive_between_the_two_queues(database, catalog, old):
    await old.delete()
    await old.append(message(b"late"))
    sql = await database.connect()
    try:
        await sql.execute("select streamfw.publish('q', 'by SQL')")
    finally:
        await sql.close()
    assert await has_only_new_messages(await created(catalog))


async def test_a_server_that_ends_right_after_the_queue_is_gone(catalog, old, monkeypatch):
    fetch = old._table.fetch

    async def end_if_gone(*arguments, **options):
        rows = await fetch(*arguments, **options)
        if await catalog.get("q") is None:
            raise BrokerError("ended")
        return rows

    with monkeypatch.context() as patch:
        patch.setattr(old._table, "fetch", end_if_gone)
        with pytest.raises(BrokerError, match="ended"):
            await old.delete()
    assert await has_only_new_messages(await created(catalog))
