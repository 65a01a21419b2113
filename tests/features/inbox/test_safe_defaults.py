"""With no option set, a copy has no second effect, and a message that cannot be marked waits."""

import asyncio
from contextlib import closing

import kombu
import psycopg
import pytest

from streamfw import App, Batch, QueueTable, Reject, SharedCommit, subscriber
from streamfw.inbox import Inbox
from streamfw.message import SEND_HEADER, STAMP_HEADER, Headers, Outgoing
from streamfw_rabbit import RabbitQueue
from tests.brokers.rabbit.detours import declare_loop
from tests.helpers import eventually
from tests.releases.sql_databases import database_of

databases = pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])


def count(app, counter):
    return app.snapshot().subscribers[0].counters[counter]


@databases
async def test_a_named_database_has_the_marks_of_its_inbox(kind, request):
    url = database_of(kind, request)[0]
    handled = []

    for middleware, payments in ([Inbox("db")], "a"), ([], "abb"), ([Inbox("db")], "bc"):

        @subscriber("payments", transactional="db", middleware=middleware)
        async def book(payment: str) -> None:
            handled.append(payment)

        app = App(book, name="shop", brokers={"default": "memory://", "db": url})
        async with app.running():
            for payment in payments:
                await app.publish("payments", payment, message_id=payment)
            await eventually(lambda app=app, payments=payments: count(app, "acked") == len(payments))
    assert handled == ["a", "b", "c"]


@pytest.mark.repetition
@pytest.mark.slow
@databases
async def test_by_default_a_copy_in_another_process_waits_for_a_handler_that_outlasts_the_lease(kind, request):
    url = database_of(kind, request)[0]
    calls = []
    may_end = asyncio.Event()

    def process():
        @subscriber("webhooks")
        async def mail(text: str) -> None:
            calls.append(text)
            await may_end.wait()

        return App(mail, name="shop", brokers={"default": "memory://", "db": url}, middleware=[Inbox("db", lease=2)])

    async with process().running() as first, process().running() as second:
        try:
            await first.publish("webhooks", "original", message_id="a")
            await eventually(lambda: calls)
            await second.publish("webhooks", "copy", message_id="a")
            # Each try is at least a second after the last, so the fourth comes after an unrenewed claim has expired.
            await eventually(lambda: count(second, "retried") >= 4 or len(calls) > 1)
        finally:
            may_end.set()
        await eventually(lambda: count(second, "acked"))
    assert calls == ["original"]


def publish_foreign(url, queue, *bodies):
    with kombu.Connection(url) as connection:
        for body in bodies:
            message_id = {"message_id": body} if body.startswith("id") else {}
            connection.Producer().publish(body, routing_key=queue, serializer="json", **message_id)


@pytest.mark.long
@pytest.mark.rabbit
@pytest.mark.parametrize("options", [{}, {"batch": Batch(50, 0.2)}, {"commit": SharedCommit()}], ids=str)
async def test_a_message_without_an_id_waits_until_a_key_allows_it(options, rabbit, tmp_path):
    handled = []

    def app_with(*middleware):
        async def book(payment: str) -> None:
            handled.append(payment)

        async def book_all(payments: list[str]) -> None:
            handled.extend(payments)

        declare = subscriber(RabbitQueue("payments"), transactional="db", attempts=1, middleware=middleware, **options)
        brokers = {"default": rabbit.url, "db": f"sqlite:///{tmp_path}/db"}
        return App(declare(book_all if "batch" in options else book), name="shop", brokers=brokers)

    anonymous = [f"anonymous {number:02}" for number in range(30)]
    async with app_with().running() as app:
        await asyncio.to_thread(publish_foreign, rabbit.url, "payments", "id 1", *anonymous, "id 2", "id 1")
        await eventually(lambda: count(app, "acked") == 3 and count(app, "retried") > 2 * len(anonymous))
        assert (sorted(handled), count(app, "dead")) == (["id 1", "id 2"], 0)
        assert "Inbox(key=)" in str(app.health())
    async with app_with(Inbox("db", key=lambda message: None)).running() as app:
        await asyncio.to_thread(publish_foreign, rabbit.url, "payments", "id 2")
        await eventually(lambda: count(app, "acked") == len(anonymous) + 1)
        assert "Inbox(key=)" not in str(app.health())
    assert sorted(handled) == [*anonymous, "id 1", "id 2"]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.rabbit
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("events", [["placed:detour", "paid"], ["paid", "straight"]], ids=" ".join)
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_two_events_with_one_id_and_different_routes_are_both_handled(kind, events, reverse, rabbit, request):
    declare_loop(rabbit.url, way_back=("events", "payment.paid"))
    brokers = {"default": rabbit.url, "db": database_of(kind, request)[0]}
    handled = []

    async def reject_first(message, call_next):
        if b":detour" in message.body and message.routing_key != "payment.paid":
            raise Reject
        return await call_next(message)

    @subscriber(RabbitQueue("payments", declare="passive"), dead_letter=None)
    async def handle(event: str) -> None:
        handled.append(event)

    events = events[::-1] if reverse else events
    for event in events * 2:  # Each in a new process, which has seen no other route.
        async with App(handle, name="shop", brokers=brokers, middleware=[reject_first, Inbox("db")]).running() as app:
            if event == "straight":
                await app.publish("payments", event, message_id="order-7")
            else:
                await app.publish("events", event, key=f"payment.{event.partition(':')[0]}", message_id="order-7")
            await eventually(lambda app=app: count(app, "acked"))
    assert handled == events


def send(text, body=None):
    """Return what a relay sends. "a2" is the send "2" of the publish "a", and "-" has no stamp."""
    headers = Headers({} if text == "-" else {STAMP_HEADER: text[0], SEND_HEADER: text[1]})
    return Outgoing(name="mails", body=body or b'{"body": "%s"}' % text.encode(), message_id="id", headers=headers)


@databases
async def test_a_relays_copy_inserts_nothing_into_a_table_without_headers(kind, request):
    url, _, connect = database_of(kind, request)
    number = {"sqlite": "integer", "mysql": "integer auto_increment", "postgres": "serial"}[kind]
    with closing(connect()) as connection:
        connection.cursor().execute(f"create table mails (id {number} primary key, body varchar(9) not null)")
        connection.commit()

    app = App(name="shop", broker=url)
    app.build().brokers["default"].routes.add(QueueTable("mails", id="id"))
    async with app.running():
        publish = app.connection().publish
        assert not any(await publish([send("a1"), send("b1")]))
        assert all(await publish([send("c1", b'{"body": null}')]))  # A refused row leaves no mark.
        assert not any(await publish([send(text) for text in ("a2", "-", "-", "c2", "d1", "d2", "e1", "b2")]))
    with closing(connect()) as connection:
        cursor = connection.cursor()
        cursor.execute("select body from mails order by id")
        assert [body for (body,) in cursor.fetchall()] == ["a1", "b1", "-", "-", "c2", "d1", "e1"]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize("options", [{}, {"commit": SharedCommit()}], ids=str)
@pytest.mark.parametrize("is_running", [False, True])
async def test_messages_wait_while_the_role_may_not_write_the_added_inbox(is_running, options, database, migrated):
    handled = []

    @subscriber("payments", transactional="db", attempts=1, **options)
    async def book(payment: int) -> None:
        handled.append(payment)

    def execute(sql):
        with psycopg.connect(database.dsn, autocommit=True) as connection:
            connection.execute(sql)

    if not is_running:
        execute("revoke all on streamfw.inbox from current_user")
    app = App(book, name="shop", brokers={"default": "memory://", "db": database.dsn})
    (inbox,) = app.build().subscribers[0].using.middleware
    inbox.prunes_every = 0.1
    async with app.running():
        execute("revoke all on streamfw.inbox from current_user")
        await app.publish_many("payments", range(4))
        await eventually(lambda: count(app, "retried") >= 8 and not inbox.health().ok)
        assert "grant select, insert, update, delete" in str(app.health())
        assert (handled, count(app, "dead")) == ([], 0)
        execute("grant all on streamfw.inbox to current_user")
        await eventually(lambda: count(app, "acked") == 4 and inbox.health().ok)
    assert sorted(handled) == [0, 1, 2, 3]
