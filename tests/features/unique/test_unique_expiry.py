"""An expired unique message keeps no new one out, and no deadline moves. Old messages have an earlier due time."""

import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from streamfw import App, subscriber
from streamfw.administration import Administration
from streamfw.broker import Subscription
from streamfw.errors import Duplicate
from streamfw.jobs import Jobs
from streamfw.memory import MemoryBroker
from streamfw.message import DUE, EXPIRES
from streamfw_postgres.schema.migrations import MigrationSeries, apply
from tests.helpers import eventually

pytestmark = [
    pytest.mark.cases("slow", url="postgres", options=[{}, {"if_waiting": "reject"}]),
    pytest.mark.cases("repetition", url="mysql"),
]
HOUR = 3600


@pytest.fixture(params=["memory", "sqlite", "postgres", "mysql"])
def url(request, tmp_path):
    match request.param:
        case "memory":
            return MemoryBroker()
        case "sqlite":
            return f"sqlite:///{tmp_path}/q.db?synchronous=normal"
        case "mysql":
            return request.getfixturevalue("mysql").url
    request.getfixturevalue("migrated")
    return request.getfixturevalue("database").dsn


def an_hour_old(expires=None):
    due = {DUE: f"{time.time() - HOUR:.6f}"}
    return due if expires is None else due | {EXPIRES: str(expires)}


class Shop:
    """Publishes to a paused subscriber, directly or in a handler's transaction."""

    def __init__(self, url, components=(), **options):
        self.seen = []
        self._answers = []

        @subscriber("q", **options)
        async def work(body: str) -> None:
            self.seen.append(body)

        @subscriber("requests", broker="inputs", transactional="default")
        async def request(options: dict) -> None:
            self._answers.append(await self._publish(options))
            await self.app.publish("commits", 1)

        @subscriber("commits")
        async def committed(number: int) -> None:
            self._answers.append("committed")

        self.work = work
        self.app = App(
            work,
            request,
            committed,
            name="default",
            brokers={"default": url, "inputs": MemoryBroker()},
            components=components,
        )

    async def _publish(self, options):
        try:
            return (await self.app.publish_unique("q", "new", "key", **{"if_waiting": "keep"} | options)).how
        except Duplicate:
            return "kept"

    async def publish_old(self, **options):
        await self.app.pause(self.work)
        return await self.app.publish_unique("q", "old", "key", **{"if_waiting": "keep"} | options)

    async def publish_new(self, in_transaction, **options):
        if not in_transaction:
            return await self._publish(options)
        self._answers.clear()
        await self.app.publish("requests", options, broker="inputs")
        await eventually(lambda: "committed" in self._answers)
        return self._answers[0]

    async def handled(self):
        await self.app.publish("q", "last")
        await self.app.resume(self.work)
        await eventually(lambda: "last" in self.seen)
        return self.seen[:-1]


ways = pytest.mark.parametrize("in_transaction", [False, True])
kinds = pytest.mark.parametrize("options", [{}, {"if_waiting": "reject"}, {"window": HOUR}], ids=str)


@pytest.mark.sampled
@ways
@kinds
async def test_an_expired_message_keeps_no_new_one_out(url, in_transaction, options):
    shop = Shop(url)
    async with shop.app.running():
        await shop.publish_old(expires=1e-6, **options)
        assert await shop.publish_new(in_transaction, expires=HOUR, **options) == "new"
        assert await shop.publish_new(in_transaction, expires=HOUR, **options) == "kept"
        assert await shop.handled() == ["new"]


@pytest.mark.sampled
@ways
@kinds
async def test_a_publish_that_gives_way_revives_no_body_beyond_max_age(url, in_transaction, options):
    shop = Shop(url, max_age=HOUR / 2)
    async with shop.app.running():
        await shop.publish_old(headers=an_hour_old(), **options)
        assert await shop.publish_new(in_transaction, **options) == "kept"
        assert await shop.handled() == []


async def test_the_job_of_an_expired_message_expires_and_the_new_one_runs(url):
    jobs = Jobs("q")
    shop = Shop(url, [jobs])
    async with shop.app.running():
        old = await shop.publish_old(expires=1e-6)
        new = await shop.app.publish_unique("q", "new", "key")
        assert await shop.handled() == ["new"]
        await jobs.result(new.message_id, type(None))
        assert (await jobs.get(old.message_id)).state == "expired"


async def check_that_headers_stay(app):
    others = [{}, {"a": DUE, "1": f'é\0\\,"{EXPIRES}":"1",'}, {"raw": b"\xff"}]
    for number, own in enumerate(others):
        name = f"q{number}"
        await app.publish_unique(name, "old", "key", headers=own | an_hour_old(2 * HOUR))
        (before,) = await Administration.of(app.connection()).peek(Subscription(name, ""))
        for expires in (5 * HOUR, None):
            assert (await app.publish_unique(name, "new", "key", if_waiting="keep", expires=expires)).how == "kept"
        (after,) = await Administration.of(app.connection()).peek(Subscription(name, ""))
        assert after.headers.pairs == before.headers.pairs


async def test_a_kept_message_has_its_own_deadline(url):
    async with App(broker=url).running() as app:
        await check_that_headers_stay(app)


@pytest.mark.slow
@pytest.mark.postgres
async def test_a_database_with_the_draft_of_migration_8_migrates(database):
    part = MigrationSeries.read("unique")
    draft = replace(part.migrations[7], sql=Path(__file__).with_name("draft_of_migration_8.sql").read_text())
    sql = await database.connect()
    try:
        await apply(sql, "streamfw", MigrationSeries.read("queues"))
        await apply(sql, "streamfw", MigrationSeries("unique", (*part.migrations[:7], draft)))
        async with App(broker=f"{database.dsn}&auto_migrate=true").running() as app:
            assert (await app.publish_unique("q", "old", "key")).how == "new"
            assert (await app.publish_unique("q", "new", "key")).how == "kept"
            await check_that_headers_stay(app)
        assert await sql.fetchval("select to_regproc('streamfw.renew_unique')") is None
    finally:
        await sql.close()
