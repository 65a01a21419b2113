"""Delayed and unique messages of the store, when the list of servers in the broker's URL changes."""

import sqlite3
from contextlib import closing

import pytest

from streamfw import App, subscriber
from streamfw.jobs import Finished, Jobs
from streamfw.outbox.addresses import BrokerAddresses
from tests.features.outbox.test_outbox_refusals import (
    Login,
    _short_pauses,  # noqa: F401
    _slots_dropped,  # noqa: F401
    site,  # noqa: F401
    sqlite_site,  # noqa: F401
)
from tests.helpers import eventually

HOUR = 3600


class Cluster(Login):
    def __init__(self, got, servers):
        super().__init__(got)
        self._servers = servers

    def address(self):
        return f"kafka://{','.join(f'{one}:9092' for one in self._servers)}"


async def remind(app, number, key="customer", **options):
    return await app.publish_unique("remind", number, key, delay=HOUR, **options)


@pytest.mark.sampled
@pytest.mark.cases("slow", before=["abc", "a"])
@pytest.mark.cases("slow", site=["postgres", "postgres-wal"])
@pytest.mark.cases("repetition", site=["mysql", "postgres"], relay=[False])
@pytest.mark.parametrize("relay", [True, False])
@pytest.mark.parametrize(("before", "after"), [("a", "ab"), ("ab", "a"), ("abc", "cde")])
async def test_waiting_messages_are_found_with_another_list_of_servers(site, before, after, relay):  # noqa: F811
    if site.options and not relay:
        async with site.app(Cluster([], "z")).running():
            pass  # creates the slot
    got = []
    async with site.app(Cluster(got, before), name="shop", relay=relay).running() as app:
        ids = [await app.publish("remind", number, delay=HOUR) for number in (1, 2)]
        first = await remind(app, 3)
        await remind(app, 4, "gone")
    async with site.app(Cluster(got, after), name="shop").running() as app:
        await app.publish("ready", 0)
        await eventually(lambda: got)
        assert await app.cancel("remind", message_id=ids[0])
        assert await app.cancel("remind", unique_key="gone")
        assert not await app.cancel("remind", unique_key="gone")
        kept = await remind(app, 5)
        assert (kept.how, kept.message_id) == ("kept", first.message_id)
        assert (await remind(app, 6, if_waiting="replace")).how == "replaced"
        assert await app.reschedule("remind", 0, message_id=ids[1])
        assert await app.reschedule("remind", 0, unique_key="customer")
        await eventually(lambda: len(got) >= 3 and app.health().ok)
    assert sorted(number for _, _, number in got) == [0, 2, 6]


async def test_a_key_is_found_after_a_server_was_replaced_in_two_deployments(sqlite_site):  # noqa: F811
    first, second, third = (sqlite_site.app(Cluster([], servers)) for servers in ("a", "ab", "b"))
    async with first.running(), second.running():
        stored = await remind(second, 1)
    async with third.running():
        kept = await remind(third, 2)
        assert (kept.how, kept.message_id) == ("kept", stored.message_id)
        assert await third.cancel("remind", message_id=stored.message_id)


async def test_old_and_new_processes_share_their_keys(sqlite_site):  # noqa: F811
    old, new, stranger = (sqlite_site.app(Cluster([], servers)) for servers in ("a", "ab", "c"))
    async with old.running():
        await remind(old, 0, "earlier")
        async with new.running(), stranger.running():
            for key, (one, other) in enumerate([(old, new), (new, old)]):
                assert [(await remind(app, 1, str(key))).how for app in (one, other, stranger)] == [
                    "new",
                    "kept",
                    "new",
                ]
                identity = await one.publish("remind", 2, delay=HOUR)
                assert not await stranger.cancel("remind", message_id=identity)
                assert await other.cancel("remind", message_id=identity)


async def test_a_unique_key_follows_an_alias(sqlite_site):  # noqa: F811
    async with sqlite_site.app(Cluster([], "ab")).running() as app:
        await remind(app, 1)
    async with sqlite_site.app(Cluster([], "c"), aliases=["kafka://a:9092"]).running() as app:
        assert (await remind(app, 2)).how == "kept"
        assert await app.cancel("remind", unique_key="customer")


async def test_a_server_is_added_for_rows_of_a_release_that_noted_no_address(sqlite_site, monkeypatch):  # noqa: F811
    async def nothing(*arguments):
        return None

    with monkeypatch.context() as patch:
        patch.setattr(BrokerAddresses, "register", nothing)
        async with sqlite_site.app(Cluster([], "ab"), relay=False).running() as app:
            await remind(app, 1)
    async with sqlite_site.app(Cluster([], "abc")).running() as app:
        assert (await remind(app, 2)).how == "kept"


@pytest.fixture
def transaction(request, tmp_path):
    """Returns a function that runs work in a caller's transaction on the store."""
    kind = request.node.callspec.params["site"]

    async def run(work):
        if kind == "postgres":
            sql = await request.getfixturevalue("database").over_tcp().connect()
            async with sql.transaction():
                result = await work(sql)
            await sql.close()
            return result
        opened = request.getfixturevalue("mysql").connect(autocommit=False) if kind == "mysql" else None
        with closing(opened or sqlite3.connect(tmp_path / "store.db")) as db:
            result = await work(db)
            db.commit()
        return result

    return run


@pytest.mark.cases("repetition", site=["mysql"])
@pytest.mark.parametrize("site", ["sqlite", "mysql", "postgres"], indirect=True)
async def test_an_app_that_does_not_run_finds_a_key_in_the_callers_transaction(site, transaction):  # noqa: F811
    async with site.app(Cluster([], "z")).running():
        pass  # creates the tables
    answers = []
    for servers in ("ab", "a", "bc", "d"):
        app = site.app(Cluster([], servers), relay=False)
        answers.append((await transaction(lambda db, app=app: remind(app, 1, using=db))).how)
    assert answers == ["new", "kept", "kept", "new"]


async def test_jobs_and_sets_are_found_with_another_list_of_servers(sqlite_site):  # noqa: F811
    @subscriber("merged")
    async def merged(value: Finished[None]) -> None: ...

    def app_with(servers):
        jobs, brokers = Jobs("remind", "merged"), {"default": Cluster([], servers), "db": sqlite_site.store()}
        return App(merged, brokers=brokers, store="db", components=[jobs]), jobs

    app, jobs = app_with("ab")
    async with app.running():
        job = await remind(app, 1)
        first = await jobs.publish_all("remind", [1], then="merged", unique_key="report")
    app, jobs = app_with("bc")
    async with app.running():
        assert await jobs.publish_all("remind", [1], then="merged", unique_key="report") == first
        assert await app.cancel("remind", unique_key="customer")
        assert (await jobs.get(job.message_id)).state == "cancelled"


def test_the_store_is_the_default_broker_with_another_list_of_servers():
    """The relay stays for the rows of earlier releases, which took them for two databases."""
    brokers = {"default": "postgres://a.invalid,b.invalid/shop", "db": "postgres://a.invalid/shop"}
    built = App(brokers=brokers, store="db").build()
    assert built.publish_paths["default"].destination.outbox is None
    assert [one.describe() for one in built.components] == ["relay_default"]
