"""An outbox that publishes into another service's Postgres, whose transactional handler books payments."""

import secrets
from dataclasses import replace
from typing import Annotated, Any

import pytest

from streamfw import App, Backoff, Message, Publisher, UnitConnection, subscriber
from streamfw.outbox import Outbox
from streamfw_postgres import PostgresBroker, QueueTable
from tests.features.outbox.postgres.kit import brokers, empty
from tests.helpers import eventually
from tests.services.proxy import Proxy

QUICK = Backoff(first=0.01, max=0.05)
MARKS = "select count(*) from streamfw.inbox"


@pytest.fixture
async def bank(other):
    connection = await other.as_superuser().connect()
    await connection.execute(f"create table booking (id serial, amount int); alter table booking owner to {other.user}")
    yield connection
    await connection.close()


def booking(source="payments", **options):
    @subscriber(source, group="bank", transactional=True, **options)
    async def book(amount: int, db: Annotated[Any, UnitConnection]) -> None:
        await db.execute("insert into public.booking (amount) values ($1)", amount)

    return book


async def booked(bank):
    return await bank.fetchval("select coalesce(array_agg(amount order by id), '{}') from booking")


def sender(url, target):
    return App(name="shop", brokers=brokers(url, target), outbox=Outbox("db", always=True, backoff=QUICK))


async def test_a_payment_whose_answer_is_lost_is_booked_once(url, sql, other, bank):
    await bank.execute("select streamfw.register_group('payments', 'bank')")
    async with Proxy.to_tcp("127.0.0.1", other.port) as proxy:
        target = f"{other.at('127.0.0.1', proxy.port).dsn}?sslmode=disable"
        async with sender(url, target).running() as shop:
            lost = proxy.lose_answer(request=b"424242", answer=b"Z\x00\x00\x00\x05I")
            await shop.publish("payments", 424242)
            await eventually(empty(sql))
    assert lost.is_set()
    assert await bank.fetchval("select count(*) from streamfw.message") == 2
    async with App(booking(), broker=other.dsn).running() as app:
        await app.publish("payments", 1, headers={"tenant": "a"})
        await eventually(empty(bank))
    assert await booked(bank) == [424242, 1]
    assert await bank.fetchval(MARKS) == 1, "a message that has passed no outbox needs no mark"


async def test_a_publish_with_the_id_and_headers_of_its_message_is_no_copy(url, other):
    seen = []

    @subscriber("payments", transactional=True)
    async def put_off(left: int, message: Message, again: Annotated[Publisher[int], "payments"]) -> None:
        seen.append(left)
        if left:
            await again.publish(left - 1, message_id=message.message_id, headers=message.headers)

    async with App(put_off, name="default", broker=other.dsn).running(), sender(url, other.dsn).running() as shop:
        await shop.publish("payments", 2)
        await eventually(lambda: seen == [2, 1, 0])


async def test_a_relayed_message_waits_until_the_role_may_write_the_inbox(url, other, bank):
    role = f"narrow_{secrets.token_hex(4)}"
    await bank.execute(f"""
        create role {role} login password 'secret';
        grant usage on schema streamfw to {role};
        grant all on all tables in schema streamfw, public to {role};
        grant all on all sequences in schema public to {role};
        revoke insert on streamfw.inbox from {role}""")
    try:
        narrow = replace(other, user=role, password="secret").dsn
        async with App(booking(attempts=1), broker=narrow).running() as app, sender(url, other.dsn).running() as shop:
            await shop.publish_many("payments", [1, 2], key_of=lambda amount: "a")
            await eventually(lambda: app.snapshot().subscribers[0].counters["retried"] > 2)
            await app.publish("payments", 3)
            await eventually(lambda: booked(bank))
            assert await booked(bank) == [3]
            assert "permission denied for table inbox" in str(app.health())
            assert "grant select, insert, update, delete" in str(app.health())
            await bank.execute(f"grant insert on streamfw.inbox to {role}")
            await eventually(lambda: bank.fetchval("select count(*) = 3 from booking"))
    finally:
        await bank.execute(f"drop owned by {role}; drop role {role}")


async def test_a_row_whose_answer_is_lost_is_inserted_once_into_a_table_without_headers(url, sql, other, bank):
    await bank.execute(f"create table job (id serial primary key, body text); alter table job owner to {other.user}")
    await bank.execute("""
        insert into streamfw.inbox (consumer, message_id, marked_at, keep)
        values ('/payments', 'old', now() - interval '8 days', '7 days')""")
    async with Proxy.to_tcp("127.0.0.1", other.port) as proxy:
        dsn = f"{other.at('127.0.0.1', proxy.port).dsn}?sslmode=disable"
        target = PostgresBroker(dsn, routes={"payments": QueueTable("job", id="id", payload="body")})
        async with sender(url, target).running() as shop:
            lost = proxy.lose_answer(request=b"424242", answer=b"Z\x00\x00\x00\x05I")
            await shop.publish("payments", 424242)
            await eventually(empty(sql))
    assert lost.is_set()
    assert (await bank.fetchval("select count(*) from job"), await bank.fetchval(MARKS)) == (1, 1)


@pytest.mark.sampled
@pytest.mark.parametrize("headers", ["headers", None])
async def test_a_row_of_an_own_table_runs_again_after_it_was_reset_or_copied(url, other, bank, headers):
    await bank.execute("create table job (id serial primary key, body bytea, headers jsonb, done bool default false)")
    await bank.execute(f"alter table job owner to {other.user}")
    table = QueueTable("job", id="id", name="payments", payload="body", headers=headers, done="done")
    target = PostgresBroker(other.dsn, routes={"payments": table})
    async with App(booking(table), broker=PostgresBroker(other.dsn, poll=0.05)).running():
        async with sender(url, target).running() as shop:
            await shop.publish("payments", 7)
            await eventually(lambda: bank.fetchval("select count(*) = 1 from booking"))
        await bank.execute("update job set done = false")
        await bank.execute("insert into job (body, headers) select body, headers from job")
        await eventually(lambda: bank.fetchval("select bool_and(done) from job"))
    assert await booked(bank) == [7, 7, 7]


async def test_old_marks_are_removed(url, other, bank):
    await bank.execute("""
        insert into streamfw.inbox (consumer, message_id, marked_at, keep)
        values ('bank/payments', 'old', now() - interval '8 days', '7 days')""")
    async with App(booking(), broker=other.dsn).running(), sender(url, other.dsn).running() as shop:
        await shop.publish("payments", 1)
        await eventually(lambda: bank.fetchval("select bool_and(message_id <> 'old') from streamfw.inbox"))
