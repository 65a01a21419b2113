"""Broadcasts on every broker. Each app has its own connections, and so stands for a process."""

import asyncio
import os
import random
import signal
import sys
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field

import pytest

from streamfw import App, Broadcast, Message, subscriber
from streamfw.administration import Administration, pausing
from streamfw.administration.depths import Place, read_depths
from streamfw.brokerkit.pauses import pause_of
from streamfw.brokerkit.sql import connection as sql_connection
from streamfw.engine.listening import hub
from streamfw.errors import BrokerRefused, MessagesMissed, Unroutable
from streamfw.testing import TestApp
from streamfw_postgres.consume import group
from tests.generated.guarantees.forms import FORMS
from tests.generated.guarantees.links import way_to
from tests.helpers import PATIENCE, eventually

DATABASES = ["sqlite_lease", "postgres_lease", "mysql_lease"]
SERVERS = ["kafka_plain", "rabbit_quorum", "redis", "nats"]
ALL = ["memory", *DATABASES, *SERVERS, "redis_cluster"]


def on(*names):
    return pytest.mark.parametrize("cell_name", names)


@pytest.fixture
def new_app(cell_name, site):
    def new(*handlers, at=site, more={}, **options):  # noqa: B006
        return App(*handlers, name=site.name, brokers=FORMS[cell_name].brokers(at) | more, **options)

    return new


@pytest.fixture
def name(site):
    return Broadcast(site.name)


async def take(listener, count=1):
    async with asyncio.timeout(PATIENCE):
        return [await anext(listener) for _ in range(count)]


async def stored(app, name):
    return [queue.waiting for queue in await Administration.of(app.connection()).queues() if queue.name == name]


@pytest.mark.sampled
@pytest.mark.cases("slow", cell_name=["postgres_advisory", "postgres_rowlock"])
@on(*ALL, "postgres_rowlock", "postgres_advisory", "mysql_rowlock")
async def test_each_process_gets_what_is_published_while_it_listens(new_app, name):
    handled = []
    big = "x" * 500_000

    @subscriber(name)
    async def note(text: str, message: Message) -> None:
        handled.append((text, message.key, message.headers["tenant"], message.message_id))

    async with new_app(strict_names=True).running() as sender:
        await sender.publish(name, "too early")
        async with new_app(note).running() as one, new_app(note).running(), one.listen(name, str) as listener:
            identity = await sender.publish(name, big, key="ada", headers={"tenant": "acme"})
            assert await take(listener) == [big]
            await eventually(lambda: len(handled) == 2)
            assert one.health().ok
            place = Place(one.broker(), [one.build().subscribers[0].subscription])
            assert name not in [depth.name for depth in await read_depths(one.connection(), place, False)]
        assert [type(answer) for answer in await sender.publish_many(name, ["too late"])] == [str]
        assert sender.health().ok
    assert handled == [(big, "ada", "acme", identity)] * 2


@on(*ALL)
async def test_a_listener_is_no_group_of_the_plain_name(new_app, name, site):
    handled = []

    @subscriber(site.name)
    async def first_group(number: int) -> None:
        handled.append(number)

    async with new_app().running() as app, app.listen(site.name, int) as listener:
        async with new_app(strict_names=True).running() as strict:
            with pytest.raises(Unroutable):
                await strict.publish(site.name, 0)
        await app.publish(name, 1)
        assert await take(listener) == [1]
        if app.broker().capabilities.kept:
            await app.publish(site.name, 2)
            async with new_app(first_group).running():
                await eventually(lambda: handled)
            assert handled == [2]


@on(*ALL)
async def test_through_the_outbox_only_after_a_commit(new_app, name, tmp_path):
    @subscriber("work", broker="db", transactional=True, attempts=1)
    async def work(number: int) -> None:
        await app.publish(f"{name}-unheard", number, key="one")
        await app.publish(name, number, key="one")
        assert number != 1

    app = new_app(work, more={"db": f"sqlite:///{tmp_path}/outbox.db"}, outbox="db")
    async with app.running(), app.listen(name, int) as listener:
        await app.publish_many("work", [1, 2, 3], broker="db")
        assert await take(listener, 2) == [2, 3]


@on(*DATABASES, "kafka_plain")
async def test_in_a_transaction_of_the_broker(new_app, name, site):
    @subscriber(site.name, transactional=True, attempts=1, publishes=name)
    async def work(number: int) -> int:
        await app.publish(f"{name}-unheard", number)
        await app.publish(name, -number)
        assert number != 1
        return number

    async with new_app(work).running() as app, new_app().running() as web, web.listen(name, int) as listener:
        await app.publish_many(site.name, [1, 2], key="one")
        assert await take(listener, 2) == [-2, 2]


@on("postgres_lease", "mysql_lease")
async def test_commits_out_of_order(new_app, name, site):
    published, may_commit = asyncio.Event(), asyncio.Event()

    @subscriber(site.name, transactional=True)
    async def slow(number: int) -> None:
        await app.publish(name, number)
        published.set()
        await may_commit.wait()

    async with new_app(slow).running() as app, new_app().running() as web, web.listen(name, int) as listener:
        await app.publish(site.name, -1)
        await published.wait()
        await app.publish_many(name, range(300))
        assert await take(listener, 300) == list(range(300))
        may_commit.set()
        assert await take(listener) == [-1]


@on("postgres_lease")
async def test_a_late_commit_is_not_overtaken_by_the_next_message_of_its_key(new_app, name, database):
    async with new_app().running() as app, app.listen(name, int) as listener:
        sql = await database.connect()
        async with sql.transaction():
            await app.publish(name, -1, key="ada", using=sql)
            await app.publish_many(name, range(900))
            await take(listener, 900)
        await app.publish(name, -2, key="ada")
        await sql.close()
        assert await take(listener, 2) == [-1, -2]


@on("postgres_lease", "mysql_lease", "rabbit_quorum", "redis", "nats")
async def test_a_listener_learns_of_an_outage_when_it_is_over(new_app, name, site, cell_name):
    async with (
        way_to(cell_name, site) as (link, behind),
        new_app().running() as sender,
        new_app(at=behind).running() as web,
        web.listen(name, int) as listener,
    ):
        await link.fail()
        await eventually(lambda: not web.health().ok)
        await sender.publish(name, 1)
        await link.heal()
        with pytest.raises(MessagesMissed, match="interrupted"):
            await take(listener)
        while True:  # a database may find further broken sessions, and reports each as a gap
            await sender.publish(name, 2)
            with suppress(MessagesMissed):
                assert await take(listener) == [2]
                break
        await eventually(lambda: web.health().ok)


@on(*DATABASES)
async def test_a_process_that_was_taken_for_dead_learns_of_its_gap(new_app, name, monkeypatch):
    monkeypatch.setattr(sql_connection, "_MAINTENANCE_SECONDS", 0.1)
    monkeypatch.setattr(group, "_SEEN_INTERVAL_SECONDS", 0.1)
    async with new_app().running() as other:
        async with new_app().running() as web, web.listen(name, int) as listener:
            await other.connection().remove_listeners("", -60)
            with pytest.raises(MessagesMissed):
                await take(listener)
            await other.publish(name, 1)
            assert await take(listener) == [1]
        await other.publish(name, 2)
        assert await stored(other, name) == []


@on("mysql_lease")
async def test_a_row_that_was_written_after_its_group_had_gone_is_removed(new_app, name, site):
    late = "insert into streamfw_message (consumer, created, message_id, body) values (987654321, 0, 'late', '')"
    left = "select message_id from streamfw_message where message_id in ('late', 'kept')"
    async with new_app().running() as app:
        database = app.connection().database
        await app.publish(site.name, 1, message_id="kept")
        async with new_app().running() as web, web.listen(name, int):
            await database.write(lambda sql: sql.run(late, []))
        assert [row[0] for row in await database.read(lambda sql: sql.rows(left, []))] == ["kept"]


@on(*DATABASES)
async def test_a_stored_pause_of_a_handler_collects_nothing(new_app, name):
    @subscriber(name)
    async def note(number: int) -> None: ...

    subscription = new_app(note).build().subscribers[0].subscription
    async with new_app().running() as app:
        pause = pause_of(subscription, "default", app.broker())
        await pausing.pause_groups(app.connection(), groups={pause: subscription})
        await app.publish(name, 1)
        assert await stored(app, name) == []


SUSPENDED = """
import asyncio, os, signal, sys
from streamfw import App
from streamfw.errors import MessagesMissed
from streamfw_postgres.consume import group
group._SEEN_INTERVAL_SECONDS = 3
async def main():
    async with App(broker=sys.argv[1]).running() as app, app.listen(sys.argv[2], int) as listener:
        await app.publish(sys.argv[2], 1)
        print(await anext(listener), flush=True)
        try:
            await anext(listener)
        except MessagesMissed:
            await app.publish(sys.argv[2], 2)
            print(await anext(listener), flush=True)
asyncio.run(main())
"""


@pytest.mark.slow
@on("postgres_lease")
async def test_a_process_that_was_suspended_past_its_lease_and_the_sweep_listens_again(new_app, name, site):
    url = f"{site.url}{'&' if '?' in site.url else '?'}lease=1"
    command = sys.executable, "-c", SUSPENDED, url, name
    async with new_app().running() as other:  # first, or the child could lose its short lease during this start
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        try:
            async with asyncio.timeout(PATIENCE):
                assert await process.stdout.readline() == b"1\n"
                process.send_signal(signal.SIGSTOP)
                await asyncio.sleep(1.5)  # longer than the lease
                await other.connection().remove_listeners("", -60)
                process.send_signal(signal.SIGCONT)
                assert await process.stdout.read() == b"2\n"
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()


KILLED = """
import asyncio, os, sys
from streamfw import App
async def main():
    async with App(broker=sys.argv[1]).running() as app, app.listen(sys.argv[2], int):
        os.kill(os.getpid(), 9)
asyncio.run(main())
"""


@pytest.mark.repetition
@pytest.mark.slow
@on(*DATABASES)
async def test_a_publisher_removes_the_group_of_a_killed_process(new_app, name, site, monkeypatch):
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", KILLED, site.url, name)
    assert await process.wait() == -9
    monkeypatch.setattr(hub, "SWEEP_INTERVAL", 0.05)
    async with new_app().running() as app, asyncio.timeout(PATIENCE):
        await app.publish(name, 1)
        await app.publish(site.name, 1)
        assert await stored(app, name) == [1]
        monkeypatch.setattr(hub, "ABANDONED_AFTER", 0.0)
        while await stored(app, name):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert await stored(app, site.name) == [1]


@pytest.mark.kafka
@pytest.mark.long
async def test_a_listener_works_again_after_a_restart_of_kafka(own_kafka):
    url = f"{own_kafka.facts.url}?create_topics=true&metadata_age=0.2&request_timeout=2"
    async with App(broker=url).running() as app, app.listen("prices", int) as listener:
        await asyncio.to_thread(own_kafka.kill)
        await eventually(lambda: not app.health().ok)
        await asyncio.to_thread(own_kafka.start)
        with pytest.raises(MessagesMissed):
            await take(listener)
        await app.publish(Broadcast("prices"), 1)
        assert await take(listener) == [1]


@on("kafka_plain")
async def test_a_missing_topic_is_named(site, name):
    async with App(broker=site.url).running() as app:
        with pytest.raises(BrokerRefused, match=f"needs the topic '{name}'"):
            await app.listen(name, int).__aenter__()
        assert app.health().ok


@pytest.mark.slow
@on("memory", "sqlite_lease")
async def test_in_a_test_app(new_app, name, cell_name):
    handled = []

    @subscriber("work", publishes=name)
    async def work(number: int) -> int:
        return number

    @subscriber(name)
    async def note(number: int) -> None:
        handled.append(number)

    app = new_app(work, note)
    async with TestApp(app, live=cell_name != "memory") as tb, app.listen(name, int) as listener:
        for numbers in ([0], range(1, 250)):
            await app.publish_many("work", numbers)
            await tb.settle()
            assert handled == list(range(numbers[-1] + 1))
        assert await take(listener, 250) == handled
        await tb.publish(Broadcast("unheard"), 7)
        assert [one.value for one in tb.published(Broadcast("unheard"), int)] == [7]


@dataclass
class Model:
    """A listener, and every message for it since it last read."""

    listener: object
    block: AsyncExitStack
    process: int
    key: str | None
    room: int
    unread: list = field(default_factory=list)

    async def check(self):
        if len(self.unread) > self.room:
            with pytest.raises(MessagesMissed):
                await take(self.listener)
        kept = self.unread[-self.room :]
        assert await take(self.listener, len(kept)) == kept
        self.unread.clear()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await anext(self.listener)


@pytest.mark.slow
@on(*ALL)
@pytest.mark.parametrize("seed", range(int(os.environ.get("TEST_SEEDS", "1"))))
async def test_generated_steps_against_a_model(new_app, name, cell_name, seed):
    rng = random.Random(f"{cell_name} {seed}")
    apps = [new_app(), new_app()]
    witnesses = {}  # by process: a listener that shows when the messages have arrived there
    models = []
    async with AsyncExitStack() as first, AsyncExitStack() as second, AsyncExitStack() as blocks:
        runs = first, second

        async def restart(process):
            await runs[process].aclose()
            for model in [one for one in models if one.process == process]:
                assert [number async for number in model.listener] == []
                models.remove(model)
            await runs[process].enter_async_context(apps[process].running())
            await apps[process].publish(f"{name}-other", -1)
            witnesses[process] = await blocks.enter_async_context(apps[process].listen(name, int))

        await restart(0)
        await restart(1)
        for step in range(1500 if cell_name == "memory" else 60):
            process = rng.randrange(2)
            key = rng.choice([None, "ada", "bob", "é *"])
            match rng.choices(["publish", "listen", "read", "leave", "restart"], [12, 8, 6, 3, 1])[0]:
                case "publish":
                    numbers = [step * 10 + place for place in range(rng.randint(1, 6))]
                    await apps[process].publish_many(name, numbers, key=key)
                    for witness in witnesses.values():
                        assert await take(witness, len(numbers)) == numbers
                    for model in models:
                        model.unread += numbers if model.key in (None, key) else []
                case "listen":
                    room = rng.choice([1, 5, 1000])
                    block = await blocks.enter_async_context(AsyncExitStack())
                    listener = await block.enter_async_context(apps[process].listen(name, int, key=key, buffer=room))
                    models.append(Model(listener, block, process, key, room))
                case "read" if models:
                    await rng.choice(models).check()
                case "leave" if models:
                    await models.pop(rng.randrange(len(models))).block.aclose()
                case "restart":
                    await restart(process)
        for model in models:
            await model.check()
