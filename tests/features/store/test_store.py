"""An app with a store: the same code on a broker that lacks everything, and on another database."""

import asyncio
import cProfile
import os
import pstats
import sqlite3
from collections import Counter
from contextlib import AsyncExitStack, closing, suppress
from typing import Annotated

import msgspec
import pytest
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from typer.testing import CliRunner

from streamfw import App, Backoff, Batch, Limit, Message, Publisher, Shared, SyncPublisher, every, subscriber
from streamfw.administration import Administration
from streamfw.broker import Delivery, Subscription
from streamfw.cli.commands import make_program
from streamfw.engine.limits import reservations
from streamfw.errors import Duplicate, Rejected, Unsupported
from streamfw.inbox import Inbox
from streamfw.integrations.sync import SyncApp
from streamfw.orm.sqlalchemy import Sessions
from streamfw.outbox import Outbox, Tracked
from streamfw.testing import TestApp
from streamfw_kafka import Topic
from streamfw_kafka.errors import response_error, translate_error
from streamfw_rabbit.errors import AccessRefused
from streamfw_redis.errors import Forbidden
from streamfw_sqlite import Transaction
from tests.features.store.store_kit import Bare, collector, sql
from tests.helpers import eventually, pumps_of

AT_ONCE = Backoff(first=0.001, max=0.001)
NO_TOPIC_RIGHT = translate_error(response_error(29), "publishing")


class Shop:
    """Makes the processes of an app, and reads the table of its store."""

    def __init__(self, path, default):
        self.path, self.default = path, default
        self.url = f"sqlite:///{path}"
        self.rows("create table sale (id integer)")

    def app(self, *handlers, **options):
        brokers = {"default": options.pop("default", None) or self.default(), "db": self.url}
        return App(*handlers, **{"name": "shop", "brokers": brokers, "store": "db"} | options)

    def rows(self, statement="select id from sale order by id"):
        return [row[0] for row in sql(self.path, statement)]


@pytest.fixture
def bare(tmp_path):
    kept = Bare(f"memory://{os.urandom(4).hex()}")
    return Shop(tmp_path / "shop.db", lambda: Bare(kept.url))


@pytest.fixture(params=["bare", "another database"])
def shop(request, tmp_path):
    if request.param == "bare":
        return request.getfixturevalue("bare")
    return Shop(tmp_path / "shop.db", lambda: f"sqlite:///{tmp_path}/messages.db")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("batch", "options"),
    [
        (False, dict),
        (True, dict),
        (False, lambda: {"middleware": [Inbox()], "outbox": Outbox()}),
        (True, lambda: {"middleware": [Inbox("db", "claim", key=lambda message: None)], "outbox": "db"}),
    ],
)
async def test_a_transaction_has_its_effects_once(shop, batch, options):
    failed = set()

    async def sell(numbers, tx, sold):
        for number in numbers:
            await tx.execute("insert into sale values (?)", (number,))
            await sold.publish(number)
            await sold.publish(-number, delay=0.01)
        if 2 in numbers and not failed:
            failed.add(2)
            raise ValueError("not yet")

    @subscriber("orders", transactional=True, backoff=AT_ONCE)
    async def one(number: int, tx: Transaction, sold: Annotated[Publisher[int], "sold"]) -> None:
        await sell([number], tx, sold)

    @subscriber("orders", transactional=True, backoff=AT_ONCE, batch=Batch(3))
    async def many(numbers: list[int], tx: Transaction, sold: Annotated[Publisher[int], "sold"]) -> None:
        await sell(numbers, tx, sold)

    collect, got = collector("sold")
    async with shop.app(many if batch else one, collect, **options()).running() as app:
        for number in (1, 1, 2, 3, 1, 2, 4):
            await app.publish("orders", number, message_id=f"order {number}")
        await eventually(lambda: len(got) >= 8)
        assert app.build().subscribers[0].from_store == ("transaction",)
    assert (shop.rows(), sorted(got)) == ([1, 2, 3, 4], [-4, -3, -2, -1, 1, 2, 3, 4])


async def test_a_program_that_only_publishes_uses_its_own_transaction(shop):
    web = SyncApp(shop.app(name="web"))

    def request(number, end):
        with closing(sqlite3.connect(shop.path)) as connection:
            connection.execute("insert into sale values (?)", (number,))
            web.publish("sold", number, using=connection)
            answers = [web.publish_unique("sold", -number, "k", delay=0.01, using=connection) for _ in range(2)]
            assert [one.how for one in answers] == ["new", "kept"]
            end(connection)

    await asyncio.to_thread(request, 1, sqlite3.Connection.rollback)
    await asyncio.to_thread(request, 2, sqlite3.Connection.commit)
    collect, got = collector("sold")
    worker = shop.app(collect)
    worker.settings.only = ["collect"]
    async with worker.running():
        await eventually(lambda: len(got) == 2)
    assert sorted(got) == [-2, 2]


async def test_delayed_messages_are_unique_and_can_be_changed_for_each_name_and_broker(shop):
    (collect, got), (elsewhere, got_elsewhere) = collector("later"), collector("later")
    other = shop.app(elsewhere, name="other", default=Bare("memory://other"))
    async with shop.app(collect).running() as app, other.running():
        first = await app.publish_unique("later", 1, "k", delay=3600)
        again = await app.publish_unique("later", 2, "k", delay=3600)
        assert (first.how, again.how, again.message_id) == ("new", "kept", first.message_id)
        with pytest.raises(Duplicate):
            await app.publish_unique("later", 3, "k", delay=3600, if_waiting="reject")
        assert (await app.publish_unique("later", 4, "k", delay=3600, if_waiting="replace")).how == "replaced"
        assert (await app.publish_unique("another name", 5, "k", delay=3600)).how == "new"
        assert (await other.publish_unique("later", 6, "k", delay=3600)).how == "new"
        await app.publish("later", 7, delay=3600, message_id="seven")
        assert not await app.cancel("another name", message_id="seven")
        assert not await other.cancel("later", message_id="seven")
        assert await app.cancel("later", message_id="seven")
        assert not await app.reschedule("later", 0, message_id="seven")
        assert await other.reschedule("later", 0, unique_key="k")
        assert await app.reschedule("later", 0, unique_key="k")
        await eventually(lambda: got and got_elsewhere)
    assert (got, got_elsewhere) == ([4], [6])


async def test_a_blocking_handler_publishes_unique_messages(bare):
    placed = []

    @subscriber("orders")
    def sell(number: int, later: Annotated[SyncPublisher[int], "later"]) -> None:
        placed.append(later.publish_unique(number, "k", if_waiting="replace", delay=3600).how)

    async with bare.app(sell).running() as app:
        await app.publish_many("orders", [1, 2])
        await eventually(lambda: placed == ["new", "replaced"])


async def test_a_replacement_and_a_window_without_a_delay_meet_the_delayed_message(shop):
    collect, got = collector("later")
    async with shop.app(collect).running() as app:
        await app.publish_unique("later", 1, "k", delay=3600)
        assert (await app.publish_unique("later", 2, "k", if_waiting="replace")).how == "replaced"
        await app.publish_unique("later", 3, "w", window=3600, delay=0.001)
        await eventually(lambda: sorted(got) == [2, 3])
        assert not await app.cancel("later", unique_key="k")
        assert (await app.publish_unique("later", 4, "w", window=3600)).how == "kept"


async def test_delayed_messages_follow_the_app_into_the_store_itself(bare, caplog):
    collect, got = collector("later")
    async with bare.app().running() as app:
        message = await app.publish("later", 1, delay=3600)
    async with bare.app(collect, default=bare.url).running():
        assert f"aliases=[{bare.default().url!r}]" in caplog.text
    moved = bare.app(collect, default=bare.url)
    moved.settings.outbox_aliases = [bare.default().url]
    async with moved.running():
        await moved.publish("later", 2, delay=3600, message_id="two")
        assert await moved.reschedule("later", 0, message_id=message)
        await eventually(lambda: got == [1])
    async with bare.app(collect, default=bare.url).running() as app:  # the new one has not gone through the outbox
        assert await app.reschedule("later", 0, message_id="two")
        await eventually(lambda: got == [1, 2])


async def test_a_delayed_message_follows_the_app_to_its_next_broker(bare):
    collect, got = collector("later")
    async with bare.app(default=Bare("memory://former")).running() as app:
        message = await app.publish("later", 1, delay=3600)
    moved = bare.app(collect)
    moved.settings.outbox_aliases = ["memory://former"]
    async with moved.running():
        assert await moved.reschedule("later", 0, message_id=message)
        await eventually(lambda: got == [1])


async def test_a_delayed_message_of_a_tracked_name_waits_in_the_store(bare):
    web = SyncApp(bare.app(name="web", publish_middleware=[Tracked(names=["later"])]))

    def request():
        one, two = (web.publish("later", number, delay=3600) for number in (1, 2))
        assert web.cancel("later", message_id=one)
        assert web.reschedule("later", 0, message_id=two)
        web.close()

    await asyncio.to_thread(request)
    assert bare.rows("select count(*) from streamfw_tracked") == [0]


async def test_a_schedule_is_kept_in_the_store_and_publishes_on_the_default_broker(shop):
    @every(seconds=1, transactional=True)
    async def report(tx: Transaction, reports: Annotated[Publisher[int], "reports"]) -> None:
        await tx.execute("insert into sale values (1)")
        await reports.publish(1)

    collect, got = collector("reports")
    async with shop.app(report, collect).running() as app:
        await eventually(lambda: got)
    assert (app.build().subscribers[0].broker, app.build().warnings) == ("db", [])


@pytest.mark.slow
@pytest.mark.parametrize("limit", [Limit(1), Limit(3), Limit(1, by="key")])
async def test_processes_share_a_limit_and_take_turns(bare, limit, monkeypatch):
    monkeypatch.setattr(reservations, "_MIN_VALID_SECONDS", 0.05)
    running, most, handled = Counter(), Counter(), Counter()

    def process(name):
        @subscriber("work", workers=4, prefetch=4, limit=limit)
        async def work(key: str) -> None:
            part = key if limit.by else ""
            running[part] += 1
            most[part] = max(most[part], running[part])
            await asyncio.sleep(0.01)
            running[part] -= 1
            handled[name] += 1
            if len(handled) < 3:  # work never runs out, so a process that kept its permits would starve the others
                await apps[0].publish("work", key, key=key)

        return bare.app(work)

    apps = [process(name) for name in "abc"]
    async with AsyncExitStack() as stack:
        for app in apps:
            await stack.enter_async_context(app.running())
        await apps[0].publish_many("work", list("xy" * 15), key_of=str)
        await eventually(lambda: len(handled) == 3)
    assert set(most.values()) == {limit.count}


async def test_a_permit_is_renewed_while_its_handler_runs_and_free_afterwards(bare, monkeypatch):
    began, go_on, claims = [], asyncio.Event(), []

    @subscriber("work", prefetch=1, limit=Limit(1))
    async def work(number: int) -> None:
        began.append(number)
        await go_on.wait()

    exchange = reservations.Reservations._exchange_with

    async def watched(self, keeper, gates):
        await exchange(self, keeper, gates)
        claims.extend("renewed" if gate.used(0) else "given back" for gate, more in gates.items() if not more)

    monkeypatch.setattr(reservations.Reservations, "_exchange_with", watched)
    monkeypatch.setattr(reservations, "LEASE", 0.5)
    async with bare.app(work).running() as app:
        await app.publish("work", 1)
        await eventually(lambda: claims.count("renewed") >= 2)
        go_on.set()
        await eventually(lambda: "given back" in claims)


async def test_a_test_sees_the_same_with_any_store(bare):
    @subscriber("orders", transactional=True)
    async def order(number: int, later: Annotated[Publisher[int], "later"]) -> None:
        await later.publish_unique(number, "k", delay=86400, if_waiting="replace")

    @subscriber("later", limit=Limit(1), publishes="done")
    async def remind(number: int) -> int:
        return number

    for app in (App(order, remind, store="default"), App(order, remind, store="db"), bare.app(order, remind)):
        async with TestApp(app) as tb:
            await tb.publish("orders", 1)
            await tb.publish("orders", 2)
            await tb.settle()
            assert [(one.value, one.message.delay) for one in tb.published("later")] == [(1, 86400), (2, 86400)]
            await tb.advance(86399)
            tb.assert_acked(remind, times=0)
            await tb.advance(2)
            tb.assert_published("done", 2, times=1)
            assert len(tb.published("later")) == 2


async def test_a_reply_to_a_requester_that_is_gone_does_not_stay_in_the_outbox(bare):
    @subscriber("ask", transactional=True)
    async def answer(number: int) -> int:
        return number + 1

    async with bare.app(answer).running() as app:
        await app.publish("ask", 1, reply_to="streamfw.reply.gone")
        assert await app.request("ask", 2, int) == 3
        await eventually(lambda: bare.rows("select count(*) from streamfw_message") == [0])


async def test_a_subscriber_that_needs_nothing_costs_no_more_with_a_store():
    @subscriber("in", publishes="out")
    async def work(number: int) -> int:
        return number

    async def calls(**options):
        app = App(work, brokers={"default": "memory://", "db": "memory://"}, **options)
        async with app.running():
            call = pumps_of(app)[0].plan.call
            with cProfile.Profile() as profile:
                for _ in range(100):
                    await call(Delivery(name="in", body=b"1", message_id="1"))
            assert [one.published for one in app.snapshot().brokers] == [100, 0]
            assert not await Administration.of(app.connection("db")).peek(Subscription("outbox.default", "relay"))
        return {
            function: called // 100
            for function, (_, called, *_) in pstats.Stats(profile).stats.items()
            if called >= 100
        }

    assert await calls(store="db") == await calls()


async def test_a_publish_after_the_transaction_has_failed_is_tried_again(bare):
    @subscriber("orders", transactional=True, backoff=AT_ONCE)
    async def sell(number: int, message: Message, tx: Transaction, sold: Annotated[Publisher[int], "sold"]) -> None:
        if message.attempt == 1:
            with suppress(Exception):
                await tx.execute("rollback")
        await sold.publish(message.attempt)

    collect, got = collector("sold")
    async with bare.app(sell, collect).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: got == [2])


@pytest.mark.parametrize("fail", ["delay", "cancel", "in a group"])
async def test_what_a_broker_can_never_do_makes_a_dead_letter(fail):
    @subscriber("orders")
    async def mail(number: int) -> None:
        if fail == "in a group":
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(app.publish_unique("later", 1, "k"))
        await (app.publish("later", 1, delay=60) if fail == "delay" else app.cancel("later", unique_key="k"))

    app = App(mail, broker=Bare())
    async with TestApp(app, live=True) as tb:
        with tb.expect((Rejected, Unsupported, ExceptionGroup)) as errors:
            await tb.publish("orders", 1)
            await tb.settle()
        tb.assert_dead_lettered(mail, times=1)
    assert 'set store = "db"' in repr(errors[0])


@pytest.mark.parametrize("options", [{}, {"ordered_by": "key"}, {"transactional": True, "workers": 3}])
async def test_one_rejected_publish_makes_no_dead_letters_of_the_rest_of_its_batch(bare, options):
    done, sizes = [], []

    @subscriber("orders", batch=Batch(6, wait=3600), backoff=AT_ONCE, **options)
    async def sell(numbers: list[int]) -> None:
        sizes.append(len(numbers))
        for number in numbers:
            await app.publish("sold", object() if number == 3 else number)
        done.extend(numbers)

    dead, letters = collector("orders.dead", group="shop")
    async with bare.app(sell, dead).running() as app:
        await app.publish_many("orders", range(6), key="k")
        await eventually(lambda: len(done + letters) == 6)
        assert (done if "ordered_by" in options else sorted(done), letters) == ([0, 1, 2, 4, 5], [3])
        await app.publish_many("orders", range(6, 12), key="k")
        await eventually(lambda: len(done) == 11)
    assert sizes == [6, 1, 1, 1, 1, 1, 1, 6]


@pytest.mark.parametrize("cause", [Forbidden("NOPERM"), AccessRefused("403"), NO_TOPIC_RIGHT, ConnectionError()])
async def test_a_rejected_publish_that_may_succeed_later_is_tried_again(cause):
    attempts = []

    async def refuse_once(message, call_next):
        if attempts == [1]:
            raise Rejected("refused") from cause
        await call_next(message)

    @subscriber("orders", backoff=AT_ONCE)
    async def sell(message: Message) -> None:
        attempts.append(message.attempt)
        await app.publish("sold", 1)

    async with App(sell, broker=Bare(), publish_middleware=[refuse_once]).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: attempts == [1, 2])


def test_a_publisher_whose_subscribers_are_on_another_broker_is_warned_of(bare):
    @every(hours=1, broker="db")
    async def report(reports: Annotated[Publisher[int], "reports"]) -> None: ...

    @subscriber("orders", publishes=Publisher("orders", broker="db"))
    async def bridge(number: int) -> int: ...

    handlers = report, bridge, collector("reports")[0]
    (warning,) = bare.app(*handlers, store=None).build().warnings
    assert "publishes to 'reports' on broker 'db', but the app subscribes to it only on 'default'" in warning
    assert not bare.app(*handlers).build().warnings


def test_one_database_under_two_names_needs_no_inbox_and_no_outbox(bare):
    handler, _ = collector("orders", transactional=True)
    options = {"outbox": Outbox(), "middleware": [Inbox()], "publish_middleware": [Tracked(names=["sold"])]}
    for built in (
        bare.app(handler, default=bare.url, **options),
        App(handler, name="default", broker=bare.url, store="default", **options),
    ):
        (one,) = built.build().subscribers
        assert (one.subscription.transactional, one.from_store) == (True, ())


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('store = "bd"', "there is no broker 'bd'"),
        ('store = ""', "not an empty name"),
        ('store = "postgres://u:secret@localhost/shop"', "not a URL or a path"),
        ('store = "default"', "is not on SQLite, Postgres or MySQL: name 'db'"),
        ("store = true", "store: Expected `str | null`"),
        ('[store]\nurl = "sqlite:///shop.db"', "is the name of a broker, not a table"),
        ('[brokers.more]\nurl = "memory://"\nstore = "db"', "above the first [table]"),
    ],
)
def test_a_bad_store_is_refused(tmp_path, text, error):
    brokers = '[brokers.default]\nurl = "redis://localhost"\n[brokers.db]\nurl = "sqlite:///shop.db"'
    (config := tmp_path / "streamfw.toml").write_text(f"{text}\n{brokers}")
    with pytest.raises(ExceptionGroup) as raised:
        App(config=config).build()
    (found,) = map(str, raised.value.exceptions)
    assert error in found
    assert "secret" not in found


@pytest.mark.slow
def test_commands_see_what_waits_in_the_configured_store(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in {"STORE": "db", "BROKERS__DB__URL": "sqlite:///shop.db"}.items():
        monkeypatch.setenv(f"STREAMFW_{name}", value)
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", "sqlite:///messages.db")

    def run(*arguments):
        result = CliRunner().invoke(make_program(arguments[0]), arguments)
        assert result.exit_code == 0, result.output
        return result.stdout

    run("publish", "now", "1")
    run("publish", "later", "1", "--delay", "3600", "--message-id", "one")
    found = {one["name"]: (one["waiting"], one["delayed"]) for one in msgspec.json.decode(run("status", "--json"))}
    assert found == {"now": (1, 0), "outbox.default": (0, 1)}
    run("dlq", "list", "outbox.default.dead")

    async def cancel():
        async with App().running() as app:
            return await app.cancel("later", message_id="one")

    assert asyncio.run(cancel())


def test_a_shared_log_and_sessions_need_no_name():
    @subscriber(Shared(Topic("jobs")), transactional=True)
    async def job(number: int, session: AsyncSession) -> None: ...

    sessions = Sessions(async_sessionmaker(create_async_engine("postgresql+asyncpg://localhost/shop")))
    brokers = {"default": "kafka://localhost", "db": "postgres://localhost/shop"}
    one = App(job, name="default", brokers=brokers, store="db", components=[sessions]).build().subscribers[0]
    assert (one.from_store, one.compiled.components) == (("transaction", "journal"), [sessions])
