"""Promises about what a handler returns or raises."""

import msgspec
import pytest

from streamfw import Ack, Batch, DeadLetter, Drop, PartialFailure
from streamfw.message import ERROR, ERROR_TYPE
from streamfw.testing.conformance._service import RETRY_DELAY_SECONDS
from streamfw.unit_of_work import after_commit
from tests.helpers import eventually, pumps_of

from .cell import CELLS, cells, refusal
from .shop import Shop

PUBLISHED_WITH_TRANSACTIONS = [
    name for name in CELLS if not name.startswith("postgres_wal") and not refusal(name, "transactions")
]
WITH_SAVEPOINTS = [name for name in PUBLISHED_WITH_TRANSACTIONS if not name.startswith("kafka")]


@cells("mysql_own_rowlock-none")
async def test_outcomes(cell):
    await cell.start(attempts=2, workers=2)
    acts = ["drop", "reject", "hopeless", "fail pass", "pause pass", "uncounted uncounted fail pass"]
    items = await cell.publish(*(cell.item(f"key{place}", act) for place, act in enumerate(acts)))
    _, rejected, hopeless, *retried = items
    await cell.until_handled(retried)
    await cell.until_dead(rejected, hopeless)
    await cell.stop()
    await cell.start()  # it would get what was not settled
    await cell.fence()
    await cell.until_state("idle")
    assert [cell.attempts(item) for item in items] == [[1], [1], [1], [1, 2], [1, 2], [1, 1, 1, 2]]
    first, second = cell.begins(retried[1])
    assert second.time - first.time > 0.99 * RETRY_DELAY_SECONDS
    letters = await cell.letters()
    assert letters.keys() == {rejected, hopeless}
    assert "on purpose" in letters[rejected].headers[ERROR]
    assert "no such order" in letters[hopeless].headers[ERROR]


@cells("sqlite_lease-none")
async def test_a_rejected_message_is_a_dead_letter(cell):
    await cell.start()
    rejected, behind = await cell.publish(cell.item("key", "refuse"), cell.item("key"))
    letters = await cell.until_dead(rejected)
    await cell.until_handled([behind])
    await cell.stop()
    await cell.start()  # it would get what was not settled
    await cell.fence()
    assert cell.attempts(rejected) == [1]
    by_server = "rabbit" in cell.form and cell.form != "rabbit_stream"
    assert ("rejected by a consumer" if by_server else "on purpose") in letters[rejected].headers[ERROR]


@cells("rabbit_stream-none")
async def test_failures_are_visible(cell):
    await cell.start(attempts=3)
    failing, undecodable, behind = cell.item("key", "fail"), cell.item("key", None), cell.item("key")
    await cell.publish(failing, undecodable, behind, headers={"tenant": "acme"})
    letters = await cell.until_dead(failing, undecodable)
    await cell.until_handled([behind])
    assert cell.attempts(failing) == [1, 2, 3]
    assert not cell.begins(undecodable)
    assert "Failure" in letters[failing].headers[ERROR_TYPE]
    assert "out of tea" in letters[failing].headers[ERROR]
    assert "act" in letters[undecodable].headers[ERROR]
    for item in (failing, undecodable) if cell.form != "postgres_wal" else ():  # a change has no body of its own
        assert (letters[item].body, letters[item].headers["tenant"]) == (msgspec.json.encode(item), "acme")


@cells("sqlite_lease-none")
async def test_a_timeout_is_a_failure(cell):
    await cell.start(attempts=2, timeout=0.2)
    once, always = await cell.publish(cell.item("once", "hold pass"), cell.item("always", "hold"))
    letters = await cell.until_dead(always)
    await cell.until_handled([once])
    assert cell.attempts(once) == cell.attempts(always) == [1, 2]
    assert "0.2 s" in letters[always].headers[ERROR]


@cells("shared_log-none")
async def test_only_the_failed_part_of_a_batch_comes_again(cell):
    options = {"batch": Batch(4, wait=0.5), "attempts": 2}
    await cell.register(**options)
    once, always, *good = await cell.publish(cell.item("a", "fail pass"), cell.item("b", "fail"), *cell.items(15))
    await cell.start(**options)
    await cell.until_handled([once, *good])
    assert (await cell.until_dead(always)).keys() == {always}
    assert [len(cell.begins(item)) for item in (once, always, *good)] == [2, 2] + [1] * 15
    assert 1 < max(len(batch.items) for batch in cell.ledger.of("batch")) <= 4


@cells(
    "kafka_plain-none", [name for name in CELLS if not name.startswith("postgres_wal")], needs="transactions"
)  # a change cannot expire
async def test_a_transactional_batch_commits_without_the_messages_that_left_it(cell):
    if cell.refuses("transactions", transactional=True):
        return
    options = {"batch": Batch(5, wait=0.5), "transactional": True, "expired": DeadLetter}
    await cell.register(**options)
    stale, good = [], []
    for _ in range(2):
        stale += await cell.publish(cell.item("key"), expires=1e-6)
        good += await cell.publish(cell.item("key", "emit"))
    await cell.start(**options)
    await cell.until("both results have arrived", lambda: len(cell.results()) >= 2)
    assert (await cell.until_dead(*stale)).keys() == {*stale}
    assert sorted(cell.results()) == [item.number for item in good]
    assert [len(cell.begins(item)) for item in (*stale, *good)] == [0, 0, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("error", [Drop, KeyError])
@cells("sqlite_lease-none sqlite_lease-key mysql_rowlock-none", among=PUBLISHED_WITH_TRANSACTIONS)
async def test_discarding_a_part_of_a_transactional_batch_discards_no_other_message(cell, error):
    shop = Shop(cell)

    @shop.subscriber(transactional=True, batch=Batch(6, wait=0.5), attempts=1, on_error={KeyError: Ack})
    async def book(numbers: list[int]) -> None:
        await after_commit(lambda: shop.got.extend(numbers))
        if unwanted := {place: error() for place, number in enumerate(numbers) if number < 0}:
            raise PartialFailure(unwanted)

    store = {"store": "own"} if cell.form.startswith("stored_") else {}
    async with shop.app(book, **store).running():
        pass
    async with shop.app().running() as sender:
        for number in (-1, 2, -3, 4, 5, -6):
            await sender.publish(shop.name, number, key="a")
    async with shop.app(book, **store).running() as app:
        counters = pumps_of(app)[0].counters
        await eventually(lambda: counters.acked + counters.dropped + counters.dead == 6)
    assert (shop.got if cell.ordered else sorted(shop.got)) == [2, 4, 5]
    assert counters.dead == 0


@cells("mysql_own_rowlock-none", among=WITH_SAVEPOINTS)
async def test_a_transaction_commits_once_when_middleware_repeats_its_failed_handler(cell):
    """The first such transaction has no savepoint, so the message is released and begins another one."""
    shop = Shop(cell)
    errors = [KeyError()]

    async def twice(message, call_next):
        try:
            return await call_next(message)
        except KeyError:
            return await call_next(message)

    @shop.subscriber(transactional=True, attempts=1, middleware=[twice])
    async def book(number: int) -> None:
        await after_commit(lambda: shop.got.append(number))
        if errors:
            raise errors.pop()

    store = {"store": "own"} if cell.form.startswith("stored_") else {}
    async with shop.app(book, **store).running() as app:
        await app.publish(shop.name, 1, key="a")
        await eventually(lambda: pumps_of(app)[0].counters.acked)
    assert shop.got == [1]


@cells("sqlite_own-key stored_kafka-key stored_rabbit-none", needs="transactions")
async def test_a_transaction_commits_what_its_handler_publishes_with_the_message(cell):
    if cell.refuses("transactions", transactional=True):
        return
    await cell.start(transactional=True)
    items = await cell.publish(cell.item("key", "spoil emit"))
    await cell.until_handled(items)
    items += await cell.publish(cell.item("key", "emit"))
    await cell.until("both results have arrived", lambda: {*cell.results()} == {item.number for item in items})
    await cell.stop()
    assert sorted(cell.results()) == [item.number for item in items]
