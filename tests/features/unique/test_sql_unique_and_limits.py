"""Unique messages and limits on SQLite and MySQL: transactions, several connections, and tables of earlier releases."""

import asyncio
import sqlite3
from contextlib import AsyncExitStack, closing
from types import SimpleNamespace

import pytest

from streamfw import App, current_transaction, subscriber
from streamfw.broker import Settlement, Subscription
from streamfw.brokerkit.sql.unique import sweep_keys
from streamfw.contracts.leases import Claim
from streamfw.errors import BrokerRefused, Duplicate, Unavailable
from streamfw.outcome import ACK
from streamfw_mysql import MySqlBroker, Queue, migrate
from tests.features.unique.test_unique_combined import waiting
from tests.helpers import eventually

OLDER = "drop table streamfw_unique", "drop table streamfw_member", "drop table streamfw_job"


class Site:
    def __init__(self, url, connect):
        self.url, self.connect = url, lambda: closing(connect())

    def app(self, *parts):
        return App(*parts, name="default", broker=self.url)

    def sql(self, *statements):
        with self.connect() as connection:
            cursor = connection.cursor()
            for statement in statements:
                cursor.execute(statement)
            rows = [row[0] for row in cursor.fetchall()]
            connection.commit()
            return rows


@pytest.fixture(params=["sqlite", "mysql"])
def site(request, tmp_path):
    if request.param == "sqlite":
        return Site(
            f"sqlite:///{tmp_path}/q.db?synchronous=normal", lambda: sqlite3.connect(tmp_path / "q.db", timeout=60)
        )
    mysql = request.getfixturevalue("mysql")
    return Site(f"{mysql.url}?poll=0.05", lambda: mysql.connect(autocommit=False))


on_mysql = pytest.mark.parametrize("site", ["mysql"], indirect=True)


async def test_the_commit_leaves_one_message_and_a_rollback_the_old_one(site):
    async with site.app().running() as app:
        await app.publish_unique("q", 0, "u")
        with site.connect() as using:
            for end, left in ((using.rollback, [0]), (using.commit, [2])):
                for number, mode in enumerate(("keep", "replace", "keep"), 1):
                    await app.publish_unique("q", number, "u", if_waiting=mode, using=using)
                with pytest.raises(Duplicate):
                    await app.publish_unique("q", 9, "u", if_waiting="reject", using=using)
                end()
                assert await waiting(app) == left


async def test_a_transactional_handler_requests_and_cancels(site):
    answers = []

    @subscriber("orders", transactional=True)
    async def order(number: int):
        answers.append((await app.publish_unique("q", number, "u", delay=3600)).how)
        answers.append(await app.cancel("other", unique_key="u", using=current_transaction()))

    async with site.app(order).running() as app:
        await app.publish_unique("other", 0, "u")
        await app.publish_many("orders", [1, 2])
        await eventually(lambda: len(answers) == 4)
    assert answers == ["new", True, "kept", False]
    assert site.sql("select body from streamfw_message") == [b"1"]


@pytest.mark.long
@pytest.mark.parametrize("mode", ["keep", "replace"])
async def test_concurrent_publishers_leave_one_message_per_key(site, mode):
    async with AsyncExitStack() as stack:
        apps = [await stack.enter_async_context(site.app().running()) for _ in range(3)]
        keys = [0, 1] * 5
        placed = await asyncio.gather(*(a.publish_unique("q", k, str(k), if_waiting=mode) for k in keys for a in apps))
        assert [one.how for one in placed].count("new") == 2
        assert sorted(await waiting(apps[0])) == [0, 1]


async def test_a_replacement_keeps_its_place_before_other_keys(site):
    async with site.app().running() as app:
        await app.publish_unique("q", 1, "u", key="k")
        await app.publish("q", 2, key="other")
        placed = await app.publish_unique("q", 3, "u", key="k", if_waiting="replace", window=3600)
        assert await waiting(app) == [3, 2]
        assert await app.cancel("q", message_id=placed.message_id)
        assert (await app.publish_unique("q", 4, "u")).how == "new", "cancelling has ended the window"


async def test_a_key_follows_the_copies_for_the_first_groups(site):
    async with site.app().running() as app:
        await app.publish_unique("q", 1, "\0" + "long" * 1000)
        await app.connection().expect([Subscription("q", "a"), Subscription("q", "b")])
        assert (await app.publish_unique("q", 2, "\0" + "long" * 1000)).how == "kept"
        assert await app.cancel("q", unique_key="\0" + "long" * 1000)
    assert site.sql("select id from streamfw_message") == []


async def test_only_the_keys_of_finished_messages_are_removed(site, monkeypatch):
    monkeypatch.setattr("streamfw.brokerkit.sql.unique._SWEEP_PAGE_ROWS", 2)
    async with site.app().running() as app:
        for number, key in enumerate(("a", "b", "waits", "window", "z")):
            await app.publish_unique("q", number, key, window=3600 * (key == "window"), message_id=key)
        site.sql("delete from streamfw_message where message_id <> 'waits'")
        await sweep_keys(app.connection().database)
    assert sorted(site.sql("select message_id from streamfw_unique")) == ["waits", "window"]


@on_mysql
async def test_an_open_transaction_stops_only_its_key(site):
    async with App(broker=f"{site.url}&command_timeout=2").running() as app:
        await app.publish_unique("q", 1, "u")
        site.sql("delete from streamfw_message")
        with site.connect() as using:
            await app.publish_unique("q", 2, "u", using=using)
            same = [asyncio.create_task(app.publish_unique("q", 0, "u")) for _ in range(5)]
            await app.publish("q", 3)
            await app.publish_unique("q", 4, "v")
            for one in same:
                with pytest.raises(Unavailable, match="an open transaction has held this unique key"):
                    await one
            using.commit()
        assert await waiting(app) == [2, 3, 4]


@on_mysql
async def test_an_old_snapshot_hides_no_message(site):
    async with site.app().running() as app:
        await app.publish("q", 0)
        with site.connect() as using:
            using.cursor().execute("select count(*) from streamfw_message")
            await app.publish_unique("q", 1, "u")
            assert (await app.publish_unique("q", 2, "u", using=using)).how == "kept"
            using.commit()
        assert await waiting(app) == [0, 1]


@pytest.mark.sampled
@on_mysql
@pytest.mark.parametrize("mode", ["keep", "replace"])
async def test_a_late_success_leaves_a_row_that_was_requested_again(site, mode):
    async with site.app().running() as app:
        source = await app.connection().open(Subscription("q", "g", source=Queue("q", form="rowlock")))
        await app.publish_unique("q", 1, "u")
        (delivery,) = await source.fetch(1, 1000)
        lock = source.reader.locks.claim_of(delivery)
        await lock.transaction.discard()  # as if its connection had been lost
        assert (await app.publish_unique("q", 2, "u", if_waiting=mode)).how != "new"
        await source.settle([Settlement(delivery, ACK)])
        await source.close()
        assert len(await waiting(app, "g")) == 1


async def test_a_late_success_leaves_a_row_whose_new_lease_holds_its_key(site):
    async with site.app().running() as app:
        first = await app.connection().open(Subscription("q", "g", ordered_by="key"))
        await app.publish("q", 1, key="k")
        (late,) = await first.fetch(1, 1000)
        await app.publish("q", 2, key="k")
        site.sql(f"update streamfw_message set token = 7 where id = {late.id}")  # another process has claimed it
        assert len(await first.settle([Settlement(late, ACK)])) == 1
        assert site.sql("select count(*) from streamfw_message") == [2]
        site.sql(f"update streamfw_message set leased_until = 1 where id = {late.id}")  # and was killed
        (following,) = await first.fetch(1, 1000)
        assert following.body == b"2"
        await first.close()


async def test_a_row_whose_transaction_broke_after_its_lease_is_not_claimed_while_it_is_open(site):
    async with site.app().running() as app:
        source = await app.connection().open(Subscription("q", "g", transactional=True))
        await app.publish_many("q", [1, 2])
        (running,) = await source.fetch(1, 1000)
        source.in_flight.locked_ids.add(running.id)  # a transaction that has lost its lock without noticing
        running.claim = Claim(running.claim.token, 0.0)
        site.sql(f"update streamfw_message set leased_until = 1 where id = {running.id}")
        assert [one.body for one in await source.fetch(2, 1000)] == [b"2"]
        await source.close()


async def test_tables_of_an_earlier_release_get_the_new_ones(site):
    async with site.app().running() as app:
        await app.publish("q", 1)
    site.sql(*OLDER)
    with site.connect() as using:
        await site.app().publish_unique("q", 2, "u", using=using)
        using.commit()
    site.sql(*OLDER)
    async with site.app().running() as app:
        await app.publish_unique("q", 3, "u")
        assert await waiting(app) == [1, 2, 3]
    assert site.sql("select count(*) from streamfw_job") == [0]
    assert site.sql("select compatible from streamfw_format") == [1], "earlier releases go on"


@on_mysql
async def test_a_database_of_the_first_migration_is_refused_until_it_is_migrated(site):
    await migrate(broker := MySqlBroker(site.url, auto_migrate=False))
    site.sql(*OLDER)
    with pytest.raises(BrokerRefused, match="streamfw mysql migrate"):
        async with App(broker=broker).running():
            pass
    assert len(await migrate(broker)) == 9
    async with App(broker=broker).running() as app:
        assert (await app.publish_unique("q", 2, "u")).how == "new"


@on_mysql
async def test_a_transaction_holds_its_key_beyond_the_lease(site):
    async with site.app().running() as app:
        limits = SimpleNamespace(total=None, by_key=True)
        source = await app.connection().open(Subscription("q", "g", permits=limits, transactional=True))
        for number, key in enumerate("aab"):
            await app.publish("q", number, key=key)
        (first, running, _) = site.sql("select id from streamfw_message order by id")
        site.sql(f"update streamfw_message set token = 1, leased_until = 1 where id = {running}")
        with site.connect() as handler:
            handler.cursor().execute(f"select id from streamfw_message where id = {running} for update")
            assert [one.key for one in await source.fetch(10, 10**6)] == ["b"]
        assert (await source.fetch(10, 10**6))[0].id == first
        await source.close()
