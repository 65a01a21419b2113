"""For the operator: dead letters and status."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from streamfw import App, subscriber
from streamfw.administration import Administration
from streamfw.errors import NotPutBack
from streamfw.message import ERROR, ORIGIN, ORIGIN_GROUP, Headers
from streamfw.outcome import ACK, DeadLetter, Retry
from streamfw.vocabulary.queue_table import Form
from streamfw_postgres import PostgresBroker
from streamfw_postgres.consume import depth
from streamfw_postgres.schema.queues import QUEUES
from tests.brokers.postgres.postgres_kit import Kit, bodies, fetch, kit, outgoing, settle
from tests.helpers import BEFORE_TIMERS, eventually
from tests.services.postgres import Postgres

pytestmark = pytest.mark.usefixtures("migrated")


@pytest.fixture
async def on(database: Postgres) -> AsyncIterator[Kit]:
    async with kit(database) as made:
        yield made


async def _dead(on: Kit, *names: bytes, group: str = "g", headers: Headers | None = None) -> list[str]:
    source = await on.open("q", group, dead_letter="q.dead")
    messages = [outgoing("q", name, key="k", headers=headers or Headers(), priority=3) for name in names]
    await on.connection.publish(messages)
    await settle(source, *[(d, DeadLetter("no")) for d in await fetch(source, 1000)])
    await source.close()
    return [m.message_id for m in messages]


async def test_listing_takes_nothing_away(on: Kit) -> None:
    ids = await _dead(on, b"1", b"2", b"3")
    letters = await Administration.of(on.connection).dead_letters("q.dead")
    for _ in range(2):
        assert [m.message_id for m in await letters.list(2)] == ids[:2]
    listed = await letters.list()
    assert [(m.body, m.key, m.headers[ERROR]) for m in listed] == [(b, "k", "no") for b in (b"1", b"2", b"3")]


async def test_requeue_restores_the_message_for_the_group_that_failed(on: Kit) -> None:
    await on.open("q", "other")
    sent = Headers([("z", "1"), ("a", b"\xff"), ("a", "2")])
    (message_id,) = await _dead(on, b"1", headers=sent)
    letters = await Administration.of(on.connection).dead_letters("q.dead")
    assert await letters.requeue([message_id, "unknown"]) == 1
    source = await on.open("q", "g")
    (back,) = await fetch(source)
    assert (back.body, back.key, back.attempt, back.message_id, back.priority) == (b"1", "k", 1, message_id, 3)
    assert back.headers.pairs == sent.pairs
    assert await letters.list() == []
    assert len(await fetch(await on.open("q", "other"))) == 1  # its own copy, not another


async def test_requeue_all_in_batches_exactly_once_also_by_two_persons(on: Kit, database: Postgres) -> None:
    for part in range(3):
        await _dead(on, *[f"{part} {n}".encode() for n in range(400)])
    source = await on.open("q", "g")
    letters = await Administration.of(on.connection).dead_letters("q.dead")
    async with kit(database) as other:
        counts = await asyncio.gather(
            letters.requeue(), (await Administration.of(other.connection).dead_letters("q.dead")).requeue()
        )
    assert sum(counts) == 1200
    got: list[bytes] = []
    while len(got) < 1200:
        batch = await fetch(source, 2000)
        got += bodies(batch)
        await settle(source, *[(d, Retry(600)) for d in batch])
    assert len(got) == 1200
    assert await on.count() == 1200


async def test_letters_of_a_group_that_is_gone_stay_and_are_named(on: Kit) -> None:
    """Registering it again would store every later publish for nobody. A header can name any group."""
    await _dead(on, b"1", b"2", group="gone")
    await _dead(on, b"3", group="here")
    forged = Headers([(ORIGIN, b"q\x00\xff"), (ORIGIN_GROUP, b"\xff")])
    await on.publish("q.dead", b"forged", headers=forged)
    await on.open("q.dead", "one")
    await on.open("q.dead", "two")
    await on.sql.execute("select streamfw.remove_group('q', 'gone')")
    letters = await Administration.of(on.connection).dead_letters("q.dead")
    with pytest.raises(NotPutBack, match=r"1 of 4 dead letters .* 2 of group 'gone' of 'q'") as caught:
        await letters.requeue()
    assert caught.value.done == 1
    groups = await on.sql.fetch("select grp from streamfw.consumer where queue = 'q' order by grp")
    assert [row[0] for row in groups] == ["here"]
    assert bodies(await letters.list()) == [b"1", b"2", b"forged"]  # type: ignore[arg-type]


async def test_each_letter_goes_back_once_however_many_groups_have_a_copy(on: Kit) -> None:
    """Also where several have one message id, and where a batch ends between two copies."""
    for group in ("one", "two", "three"):
        await on.open("q.dead", group)
    source = await on.open("q", dead_letter="q.dead")
    sent = [b"%d" % number for number in range(700)]
    await on.publish("q", *sent)
    await on.publish("q", b"same", b"same", b"other", message_id="twice")
    await settle(source, *[(d, DeadLetter("x")) for d in await fetch(source, 1000)])
    assert await on.count() == 3 * 703
    letters = await Administration.of(on.connection).dead_letters("q.dead")
    assert len(await letters.list(1000)) == 703
    assert await letters.requeue(["twice"]) == 3
    assert sorted(bodies(await fetch(source, 1000))) == [b"other", b"same", b"same"]
    assert await letters.requeue() == 700
    assert sorted(bodies(await fetch(source, 1000))) == sorted(sent)
    assert await letters.list() == []
    assert await on.count() == 703, "no copy is left"


async def test_a_letter_that_one_group_has_handled_is_put_back_by_its_other_copy(on: Kit) -> None:
    handled = await on.open("q.dead", "handled")
    await on.open("q.dead", "waits")
    await _dead(on, b"1", b"2")
    await settle(handled, *[(d, outcome) for d, outcome in zip(await fetch(handled), (ACK, Retry(60)), strict=True)])
    letters = await Administration.of(on.connection).dead_letters("q.dead")
    assert await letters.requeue() == 2
    assert await on.count() == 2


async def test_what_has_no_origin_stays(on: Kit) -> None:
    await on.publish("q.dead", b"by hand")
    letters = await Administration.of(on.connection).dead_letters("q.dead")
    assert await letters.requeue() == 0
    assert len(await letters.list()) == 1


async def test_dead_letters_in_work_are_left_alone(on: Kit) -> None:
    await _dead(on, b"1", b"2")
    source = await on.open("q.dead", "fixer")
    (taken,) = await fetch(source, 1)
    letters = await Administration.of(on.connection).dead_letters("q.dead")
    assert await letters.requeue() == 1
    assert await letters.purge() == 0
    assert await settle(source, (taken, Retry(0))) == []
    assert await letters.purge() == 1


async def test_purge_some_and_all(on: Kit) -> None:
    ids = await _dead(on, b"1", b"2", b"3")
    letters = await Administration.of(on.connection).dead_letters("q.dead")
    assert await letters.purge(ids[1:2]) == 1
    assert bodies(await letters.list()) == [b"1", b"3"]  # type: ignore[arg-type]
    assert await letters.purge() == 2
    assert await letters.purge() == 0


async def test_status(on: Kit) -> None:
    await _dead(on, b"dead")
    source = await on.open("q", "g")
    await on.connection.publish([outgoing("q", b"work"), outgoing("q", b"again"), outgoing("q", b"ready")])
    first = await fetch(source, 2)
    await settle(source, (first[1], Retry(0)))
    await on.publish("q", b"later", delay=60)
    await on.publish("early", b"1")
    status = await on.connection.standard_table.status()
    queues = {(s.queue, s.group): s for s in status.queues}
    q = queues["q", "g"]
    assert (q.ready, q.delayed, q.in_work, q.retried, q.dead, q.owned) == (2, 1, 1, 0, 1, False)
    assert 0 < q.oldest < 60
    assert queues["early", ""].ready == 1
    assert queues["q.dead", ""].ready == 1
    assert status.table.version == QUEUES.migrations[-1].version
    assert status.table.bytes > 0
    async with on.sql.transaction(isolation="repeatable_read"):
        await on.sql.fetchval("select 1")
        assert (await on.connection.standard_table.status()).table.oldest_transaction > 0


async def test_what_fails_again_while_it_is_put_back_is_not_put_back_twice(
    on: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A service that runs dead-letters it again at once."""
    await _dead(on, b"1", b"2")
    letters = await Administration.of(on.connection).dead_letters("q.dead")
    monkeypatch.setattr("streamfw_postgres.admin.dead_letters._REQUEUE_BATCH_SIZE", 1)
    requeued = letters._requeue_batch  # type: ignore[attr-defined]

    async def and_again(*args: object) -> object:
        answer = await requeued(*args)
        source = await on.open("q", "g", dead_letter="q.dead")
        waits = (
            "select exists (select from streamfw.message join streamfw.consumer c on c.id = consumer where queue = 'q')"
        )
        if await on.sql.fetchval(waits):
            await settle(source, *[(d, DeadLetter("again")) for d in await fetch(source)])
        await source.close()
        return answer

    letters._requeue_batch = and_again  # type: ignore[attr-defined]
    assert await letters.requeue() == 2
    assert {m.headers[ERROR] for m in await letters.list()} == {"again"}


async def test_the_metrics_have_the_depth_of_a_queue(database: Postgres, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(depth, "_INTERVAL_SECONDS", 0.05)
    go = asyncio.Event()

    @subscriber("q", prefetch=1)
    async def slow(number: int) -> None:
        await go.wait()

    async with App(slow, name="default", broker=PostgresBroker(database.dsn, auto_migrate=True)).running() as app:
        for number in range(5):
            await app.publish("q", number)
        await app.publish("q", 6, delay=60)

        def gauges() -> dict[str, float]:
            return dict(app.snapshot().subscribers[0].source)

        await eventually(lambda: gauges().get("waiting", 0) >= 1 and gauges()["delayed"] == 1)
        assert 0 < gauges()["oldest_seconds"] < 60
        go.set()
        await eventually(lambda: gauges()["waiting"] == 0)


@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_a_running_group_that_was_forgotten_comes_back(
    database: Postgres, form: Form, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streamfw_postgres.consume.group._SEEN_INTERVAL_SECONDS", 0.1)
    async with kit(database, poll=0.05, form=form) as on:
        await on.open("q", "other")
        source = await on.open("q", attempts=3)
        waiting = asyncio.create_task(fetch(source))
        await Administration.of(on.connection).withdraw("q", "g")
        await eventually(lambda: on.sql.fetchval("select count(*) from streamfw.consumer where grp = 'g'"))
        await on.publish("q", b"1")
        assert bodies(await asyncio.wait_for(waiting, BEFORE_TIMERS)) == [b"1"]
