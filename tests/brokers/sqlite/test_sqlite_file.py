"""URLs, the format, and files that are busy, full, read-only, damaged or gone."""

import asyncio
import os
import sqlite3

import pytest

from streamfw import App
from streamfw.broker import Settlement, Subscription, Waiting
from streamfw.config.brokers import make_broker
from streamfw.errors import BrokerRefused, ConfigError, Unavailable
from streamfw.message import Headers, Outgoing
from streamfw.outcome import ACK, Retry
from streamfw_sqlite import SqliteBroker
from streamfw_sqlite.connection_thread import ConnectionThread
from tests.helpers import eventually


def messages(*bodies, **fields):
    return [Outgoing(name="orders", body=body, message_id=str(n), **fields) for n, body in enumerate(bodies)]


@pytest.mark.parametrize(
    ("url", "path"),
    [
        ("sqlite:///shop.db", "{cwd}/shop.db"),
        ("sqlite:////var/shop.db?lease=5", "/var/shop.db"),
        ("sqlite+aiosqlite:///data/my%20shop.db", "{cwd}/data/my shop.db"),
    ],
)
def test_the_slashes_mean_what_they_mean_in_sqlalchemy(url, path):
    assert make_broker("db", url).path == path.format(cwd=os.getcwd())


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("sqlite://shop.db", "sqlite:///relative/path.db"),
        ("sqlite://me:hunter2@host/shop.db", "no host or user"),
        ("sqlite://", "memory://"),
        ("sqlite:///:memory:", "memory://"),
        ("sqlite:///file:shop.db", "a plain path"),
        ("sqlite:///shop.db?synchronous=off", "one of full, normal"),
        ("sqlite:///shop.db?lease=0", "lease=0"),
        ("sqlite:///shop.db?leas=5", "did you mean 'lease'"),
    ],
)
def test_a_wrong_url_is_explained(url, says):
    with pytest.raises(ConfigError, match=says) as refusal:
        make_broker("db", url)
    assert "hunter2" not in str(refusal.value)


async def test_several_connections_create_the_file_at_once(file):
    async def publish(body):
        async with file.broker().connect() as connection:
            assert not any(await connection.publish(messages(body)))

    await asyncio.gather(*(publish(b"%d" % number) for number in range(6)))
    assert len(file.bodies()) == 6
    assert file.rows("pragma journal_mode") == [("wal",)]


async def test_a_later_format_is_refused_unless_it_is_compatible(file):
    async with file.broker().connect():
        file.script("update streamfw_format set version = 2")
    async with file.broker().connect():
        file.script("update streamfw_format set compatible = 2")
    with pytest.raises(BrokerRefused, match=r"format 2.*upgrade streamfw"):
        async with file.broker().connect():
            pass


async def test_a_missing_directory_is_named(tmp_path):
    with pytest.raises(BrokerRefused, match=r"nowhere/shop\.db.*its directory must exist"):
        async with SqliteBroker(f"sqlite:///{tmp_path}/nowhere/shop.db").connect():
            pass


async def test_another_kind_of_file_is_left_alone(file):
    file.path.write_bytes(content := b"my letters\n" * 1000)
    with pytest.raises(BrokerRefused, match="damaged, or no SQLite database"):
        async with file.broker().connect():
            pass
    assert file.path.read_bytes() == content


async def test_damaged_pages_end_the_subscriber(file):
    async with file.broker().connect() as connection:
        await connection.publish(messages(*[bytes(1000)] * 100))
    with file.path.open("r+b") as raw:
        raw.seek(-20 * 4096, os.SEEK_END)
        raw.write(b"\xff" * 20 * 4096)
    async with file.broker().connect() as connection:
        source = await connection.open(Subscription("orders"))
        with pytest.raises(BrokerRefused, match=r"damaged.*backup"):
            await source.fetch(1000, 10**9)


async def test_a_busy_file_refuses_and_then_goes_on(file):
    async with file.broker(busy_timeout=0.1).connect() as connection:
        await connection.publish(messages(b"1"))
        with file.connect() as other:
            other.execute("begin immediate")
            (error,) = await connection.publish(messages(b"2"))
            assert isinstance(error, Unavailable) and "busy_timeout" in str(error)
            assert (await connection.queues())[0].waiting == 1, "reading does not wait"
        await connection.publish(messages(b"3"))
    assert file.bodies() == [b"1", b"3"]


async def test_a_source_that_cannot_give_back_says_why(file, monkeypatch, caplog):
    monkeypatch.setattr("streamfw.brokerkit.leases.source.CLOSE_TIMEOUT_SECONDS", 0.01)
    async with file.broker(busy_timeout=3600).connect() as connection:
        await connection.publish(messages(b"1"))
        source = await connection.open(Subscription("orders"))
        await source.fetch(1, 1000)
        with file.connect() as other:
            other.execute("begin immediate")
            await source.close()
    assert "until their leases expire: no answer within 0.01 s" in caplog.text


@pytest.mark.parametrize(
    ("harm", "cure", "says"),
    [("max_page_count = 1", "max_page_count = 100000", "free space"), ("query_only = 1", "query_only = 0", "allowed")],
)
async def test_a_full_or_read_only_file_keeps_what_it_has_accepted(file, harm, cure, says):
    async with file.broker().connect() as connection:
        writer = connection.database.write_lock.writer
        await connection.publish(messages(b"1"))
        await writer.call(lambda: writer.connection.execute(f"pragma {harm}").fetchall())
        answers = await connection.publish(messages(b"small", bytes(100_000)))
        assert [type(error) for error in answers] == [Unavailable] * 2 and says in str(answers[0])
        await writer.call(lambda: writer.connection.execute(f"pragma {cure}").fetchall())
        await connection.publish(messages(b"2"))
    assert file.bodies() == [b"1", b"2"]


@pytest.mark.parametrize("ending", ["", "-wal"])
async def test_nothing_is_accepted_into_a_removed_file(file, ending):
    async with file.broker().connect() as connection, file.broker().connect() as has_not_written:
        await connection.publish(messages(b"1"))
        os.unlink(f"{file.path}{ending}")
        for one in (connection, has_not_written):
            (error,) = await one.publish(messages(b"2"))
            assert "removed or replaced" in str(error)
        assert not os.path.lexists(f"{file.path}{ending}")


async def test_a_group_that_is_forgotten_while_it_runs_is_registered_again(file, monkeypatch, caplog):
    monkeypatch.setattr("streamfw.brokerkit.sql.connection._MAINTENANCE_SECONDS", 0.01)
    async with file.broker().connect() as connection:
        source = await connection.open(Subscription("orders", group="a"))
        await connection.open(Subscription("orders", group="b"))
        await connection.withdraw("orders", "a")
        await eventually(lambda: len(file.rows("select * from streamfw_consumer where queue = 'orders'")) == 2)
        await connection.publish(messages(b"1"))
        assert [one.body for one in await source.fetch(10, 1000)] == [b"1"]
    assert "was forgotten while it runs" in caplog.text


async def test_a_source_that_reopens_registers_its_forgotten_group_at_once(file, monkeypatch):
    monkeypatch.setattr("streamfw.brokerkit.sql.connection._MAINTENANCE_SECONDS", 3600)
    async with file.broker().connect() as connection:
        source = await connection.open(Subscription("orders", group="a"))
        await connection.open(Subscription("orders", group="b"))
        await connection.withdraw("orders", "a")
        await source.reopen()
        assert len(file.rows("select * from streamfw_consumer where queue = 'orders'")) == 2


async def test_the_commit_of_another_process_wakes_a_subscriber(file, monkeypatch):
    monkeypatch.setattr("streamfw_sqlite.connection.POLL", 3600)
    app, seen = App(name="default", broker=file.broker()), []

    @app.subscriber("orders")
    async def see(number: int):
        seen.append(number)

    async with app.running(), App(broker=file.broker()).running() as other:
        for number, delay in enumerate((0, 0.1, 0)):
            await other.publish("orders", number, delay=delay)
            await eventually(lambda number=number: number in seen)


async def test_the_commit_of_another_process_wakes_no_other_queue(file):
    async with file.broker().connect() as connection, file.broker().connect() as other:
        sources, woken = [await connection.open(Subscription(name)) for name in ("orders", "idle")], set()
        for source in sources:
            source.wake = lambda *_, name=source.name: woken.add(name)
        await other.publish(messages(b"1"))
        await eventually(lambda: woken)
        assert woken == {"orders"}


async def test_a_claim_and_a_settlement_are_one_hop_each(file, monkeypatch):
    async with file.broker().connect() as connection:
        await connection.publish(messages(*[b"1"] * 200))
        source, hops, call = await connection.open(Subscription("orders")), [], ConnectionThread.call
        monkeypatch.setattr(ConnectionThread, "call", lambda *arguments: hops.append(1) or call(*arguments))
        taken = await source.fetch(200, 10**9)
        assert not await source.settle([Settlement(one, ACK) for one in taken])
        assert (len(taken), len(hops)) == (200, 2)


@pytest.mark.parametrize("order", [None, "key"])
async def test_the_cost_of_a_claim_does_not_grow_with_the_backlog(file, order):
    async with file.broker().connect() as connection:
        await connection.publish(messages(*[b"1"] * 3000, delay=3600) + messages(*[b"1"] * 3000, key="a"))
        source, writer = (
            await connection.open(Subscription("orders", ordered_by=order)),
            connection.database.write_lock.writer,
        )
        steps = []
        await writer.call(lambda: writer.connection.set_progress_handler(lambda: steps.append(1), 100))
        (one,) = await source.fetch(1, 10**9)
        await source.settle([Settlement(one, Retry(after=60.0))])
        assert len(steps) < 20


@pytest.mark.parametrize("event", ["lost", "put back"])
async def test_a_claim_does_not_overtake_a_row_that_leaves_meanwhile(file, monkeypatch, event):
    async with file.broker().connect() as connection:
        await connection.publish(messages(b"1", b"2", key="a") + messages(b"3", key="b"))
        source = await connection.open(Subscription("orders", ordered_by="key"))
        (first,), claim = await source.fetch(1, 10**9), source.reader.table.claim

        async def overtaken(*arguments):
            rows = await claim(*arguments)
            if event == "lost":
                source.drop_lost(source.in_flight.lose([first]))
            else:
                source.requeue([Waiting(first, 3600.0, holds_key=True)])
            return rows

        monkeypatch.setattr(source.reader.table, "claim", overtaken)
        assert [one.body for one in await source.fetch(2, 10**9)] == [b"3"]


@pytest.mark.parametrize("headers", [{}, {"tenant": "a" * 200}])
async def test_the_claim_of_a_large_body_does_not_write_it_again(file, headers):
    body = os.urandom(2**20)
    async with file.broker().connect() as connection:
        await connection.publish([Outgoing(name="q", body=body, message_id="m", headers=Headers(headers))])
        source = await connection.open(Subscription("q"))
        file.rows("pragma wal_checkpoint(truncate)")
        (delivery,) = await source.fetch(1, 2**30)
        assert os.stat(f"{file.path}-wal").st_size < len(body) / 10
        assert (delivery.body, dict(delivery.headers)) == (body, headers)
        assert await connection.database.rows("pragma fullfsync") == [(1,)]


async def test_an_old_library_is_refused(file, monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 31, 1))
    with pytest.raises(BrokerRefused, match=r"upgrade it to 3\.32"):
        async with file.broker().connect():
            pass
