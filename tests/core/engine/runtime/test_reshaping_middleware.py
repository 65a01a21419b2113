"""Middleware that splits, repeats or shields a call, or rewrites its result, neither loses nor doubles an effect."""

import asyncio
import sqlite3
from contextlib import closing
from typing import Annotated, Any

import pytest
from fast_depends import Depends
from sqlalchemy import event
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from streamfw import Ack, App, Backoff, Batch, DeadLetter, Drop, Message, PartialFailure, subscriber
from streamfw.inbox import Inbox
from tests.helpers import eventually, pumps_of

BATCH = Batch(3, wait=0.05)
AT_ONCE = Backoff(first=0)


class Base(DeclarativeBase): ...


class Sale(Base):
    __tablename__ = "sale"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
def run(tmp_path):
    """Handle a backlog of numbers, and return the committed sales."""

    async def run(handler, numbers, **options):
        url = f"sqlite:///{tmp_path}/shop.db"
        with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as database:
            database.execute("create table sale (id integer primary key)")
            async with App(name="shop", broker=url).running() as sender:
                for number in numbers:
                    await sender.publish("q", number, key="k", **options)
            async with App(handler, name="shop", broker=url).running() as app:
                counters = pumps_of(app)[0].counters
                await eventually(lambda: counters.acked + counters.dead + counters.dropped == len(numbers))
            return [number for (number,) in database.execute("select id from sale order by id")]

    return run


def provider_into(stored):
    async def rows():
        written = []
        yield written
        stored.extend(written)

    return Annotated[Any, Depends(rows)]


async def buries(batch, call_next):
    return [answer and DeadLetter() for answer in await call_next(batch)]


async def acknowledges(batch, call_next):
    await call_next(batch)
    return Ack()


async def repeats_the_failed(batch, call_next):
    answers = await call_next(batch)
    await call_next(batch.without([index for index, answer in enumerate(answers) if answer is None]))
    return Ack()


@pytest.mark.parametrize(
    ("layer", "transactional"), [(buries, False), (repeats_the_failed, False), (acknowledges, True)]
)
async def test_no_message_succeeds_whose_provider_has_rolled_back(run, layer, transactional):
    stored = []

    @subscriber("q", batch=BATCH, ordered_by="key", transactional=transactional, middleware=[layer])
    async def sell(numbers: list[int], rows: provider_into(stored)):
        rows.extend(filter(None, numbers))
        return [None if number else ValueError() for number in numbers]

    await run(sell, [0, 1, 2])
    assert stored == [1, 2]


@pytest.mark.parametrize("layer", [acknowledges, repeats_the_failed])
async def test_the_objects_of_the_other_messages_are_stored(run, layer):
    @subscriber("q", batch=BATCH, transactional=True, middleware=[layer])
    def sell(numbers: list[int], session: Session):
        session.add_all(Sale(id=number) for number in numbers if number)
        return [None if number else ValueError() for number in numbers]

    assert await run(sell, [1, 0, 2], message_id="the same") == [1, 2]


async def test_a_list_for_the_middleware_may_have_any_length(run):
    @subscriber("q", batch=BATCH, transactional=True, attempts=1, middleware=[acknowledges, Inbox()])
    def sell(numbers: list[int], session: Session):
        session.add_all(Sale(id=number) for number in numbers)
        return []

    assert await run(sell, [1, 2]) == [1, 2]


async def test_no_listener_hears_of_an_undone_call(run):
    called, heard = [], []

    async def again(batch, call_next):
        try:
            return await call_next(batch)
        except OSError:
            return await call_next(batch)

    async def one_by_one(batch, call_next):
        await call_next(batch.without([1]))
        await call_next(batch.without([0]))

    @subscriber("q", batch=Batch(2, wait=60), transactional=True, ordered_by="key", middleware=[again, one_by_one])
    def sell(numbers: list[int], session: Session):
        called.extend(numbers)
        session.add(Sale(id=numbers[0]))
        event.listen(session, "after_commit", lambda _: heard.extend(numbers))
        if numbers == [2] and called.count(2) < 3:
            raise OSError

    assert await run(sell, [1, 2]) == heard == [1, 2]


async def hedges(message, call_next):
    await asyncio.gather(call_next(message), call_next(message))


async def shields(message, call_next):
    await asyncio.wait_for(asyncio.shield(call_next(message)), 0.01 if message.attempt == 1 else None)


@pytest.mark.parametrize("layer", [hedges, shields])
async def test_an_inbox_stops_a_call_that_overlaps_a_success(run, layer):
    sent = []

    @subscriber("q", backoff=AT_ONCE, middleware=[layer, Inbox()])
    async def send(number: int):
        await asyncio.sleep(0.1)
        sent.append(number)

    await run(send, [1])
    assert sent == [1]


async def test_a_retry_has_the_original_id(run):
    seen = []

    async def prefixes(message, call_next):
        message.message_id = f"shop/{message.message_id}"
        return await call_next(message)

    @subscriber("q", ordered_by="key", attempts=2, backoff=AT_ONCE, middleware=[prefixes])
    async def send(message: Message):
        seen.append(message.message_id)
        raise OSError

    await run(send, [1], message_id="a")
    assert seen == ["shop/a"] * 2


@pytest.mark.parametrize(
    ("error", "options", "expected"),
    [
        (lambda index: OSError(), {"attempts": 1, "dead_letter": None}, [[1, 2]]),
        (lambda index: OSError(), {"on_error": {OSError: lambda _: Drop}}, [[1, 2], [1], [2]]),
        (lambda index: PartialFailure({index: OSError()}), {"attempts": 1, "dead_letter": None}, [[1, 2]]),
        (lambda index: PartialFailure({index: Drop()}), {}, [[1, 2], [1], [2]]),
    ],
)
async def test_a_task_group_splits_its_batch_only_if_a_member_discards(run, error, options, expected):
    batches = []

    @subscriber("q", batch=Batch(2, wait=60), ordered_by="key", **options)
    async def send(numbers: list[int]):
        batches.append(numbers)
        async with asyncio.TaskGroup():
            if 2 in numbers:
                raise error(numbers.index(2))

    await run(send, [1, 2])
    assert batches == expected


async def test_messages_run_alone_in_the_order_of_their_batch(run):
    batches = []

    @subscriber("q", batch=Batch(2, wait=60), transactional=True, on_error={KeyError: Drop})
    async def sell(numbers: list[int]):
        batches.append(numbers)
        if len(numbers) > 1:
            raise KeyError

    await run(sell, [1, 2])
    assert batches == [[1, 2], [1], [2]]


async def test_a_success_behind_a_failure_that_middleware_ends_gets_its_mark(run):
    sent = []
    inbox = Inbox(key=lambda message: bytes(message.body).decode())

    @subscriber("q", batch=Batch(2, wait=60), ordered_by="key", middleware=[buries, inbox])
    async def send(numbers: list[int]):
        sent.extend(numbers)
        return [None if number else ValueError() for number in numbers]

    await run(send, [0, 1, 1, 2])
    assert sent == [0, 1, 2]
