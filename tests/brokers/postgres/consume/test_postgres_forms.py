"""The parts that each form connects to its source: after a new registration, and when messages wait."""

from unittest.mock import Mock

import pytest

from streamfw.administration import Administration
from streamfw.broker import Waiting
from streamfw.outcome import Drop
from streamfw_postgres import Queue
from tests.brokers.postgres.postgres_kit import RecordingPump, abandon, bodies, fetch, kit, settle
from tests.helpers import eventually

pytestmark = pytest.mark.usefixtures("migrated")


class Retrying(RecordingPump):
    """A pump in which retries wait."""

    def __init__(self):
        super().__init__()
        self.waiting = []

    def take_waiting(self, wanted, for_room=False):
        taken = [waiting for waiting in self.waiting if wanted(waiting.delivery)]
        self.waiting = [waiting for waiting in self.waiting if waiting not in taken]
        return taken


async def registered_again(on, **options):
    """Return a source whose group was removed and has another id now, and that id."""
    await on.open("q", "other")
    source = await on.open("q", **options)
    await Administration.of(on.connection).withdraw("q", "g")
    await source.reopen()
    return source, await on.sql.fetchval("select id from streamfw.consumer where grp = 'g'")


async def test_the_depth_is_that_of_the_new_group(database, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.consume.depth._INTERVAL_SECONDS", 0.05)
    async with kit(database) as on:
        source, _ = await registered_again(on)
        await on.publish("q", b"1", b"2")
        await eventually(lambda: source.gauges().get("waiting") == 2)


async def test_an_ordered_source_becomes_a_member_of_the_new_group(database):
    async with kit(database, poll=0.05) as on:
        source, consumer = await registered_again(on, ordered_by="key")
        await eventually(lambda: on.sql.fetchval("select count(*) from streamfw.member where consumer = $1", consumer))
        await on.publish("q", b"1", key="a")
        assert bodies(await fetch(source)) == [b"1"]


async def test_a_member_of_the_removed_group_settles_as_a_member_of_the_new_one(database):
    async with kit(database, poll=0.05) as on:
        await on.open("q", "other")
        source = await on.open("q", ordered_by="key")
        await eventually(lambda: source.health().state != "standby")
        await Administration.of(on.connection).withdraw("q", "g")
        await source.reopen()
        await on.publish("q", b"1", key="a")
        (row,) = await fetch(source)
        assert not await settle(source, (row, Drop()))  # an acknowledgement would count even for a former member


async def test_the_new_group_of_a_fair_queue_is_fair(database):
    async with kit(database) as on:
        source, _ = await registered_again(on, source=Queue("q", fair=True))
        await on.publish("q", b"a1", b"a2", key="a")
        await on.publish("q", b"b1", key="b")
        assert bodies(await fetch(source)) == [b"a1", b"b1", b"a2"]


async def test_row_locks_are_journaled_for_the_new_group(database, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.rowlock.open_claims.MAX_ROWLOCK_CLAIM_SECONDS", 3600.0)
    async with kit(database, form="rowlock") as on:
        source, consumer = await registered_again(on, attempts=3)
        await on.publish("q", b"1")
        await fetch(source)
        assert await on.sql.fetchval("select array_agg(consumer) from streamfw.claim_journal") == [consumer]


async def test_an_advisory_source_holds_the_key_of_a_retry_for_the_new_group(database):
    async with kit(database, form="advisory") as on:
        source, consumer = await registered_again(on, ordered_by="key", pump=Retrying())
        await on.publish("q", b"1", key="a")
        (row,) = await fetch(source)
        source.pump.waiting.append(Waiting(row, 3600.0, True))
        await source.close()
        assert await on.sql.fetchval("select array_agg(consumer) from streamfw.held_key") == [consumer]


@pytest.mark.parametrize("form", ["lease", "advisory"])
async def test_retries_that_crowd_the_pump_return_to_the_table(database, form):
    async with kit(database, form=form) as on:
        source = await on.open("q", ordered_by="key", pump=Retrying())
        await on.publish("q", b"1", key="a")
        (row,) = await fetch(source)
        source.pump.waiting.append(Waiting(row, 3600.0, True))
        source.pump.on_crowded()
        await on.publish("q", b"2", key="b")
        assert bodies(await fetch(source)) == [b"2"]
        assert await on.sql.fetchval("select count(*) from streamfw.held_key") == 1


async def test_an_advisory_claim_skips_a_key_whose_rows_wait_behind_a_retry(database):
    async with kit(database, form="advisory") as on:
        source = await on.open("q", ordered_by="key")
        await on.publish("q", b"a1", b"a2", key="a")
        first, _ = await fetch(source)
        source.note_attempt(first)
        await on.publish("q", b"a3", key="a")
        await on.publish("q", b"b1", key="b")
        assert bodies(await fetch(source)) == [b"b1"]


async def test_a_source_without_permits_is_not_expected_to_claim(database):
    async with kit(database) as on:
        active = await on.open("q", permits=Mock(total=1, in_use=0, by_key=False))
        await eventually(lambda: active.health().state != "standby")
        standby = await on.open("q", permits=Mock(total=1, in_use=0, by_key=False))
        await on.publish("q", b"1")
        assert [len(await source.due_messages()) for source in (active, standby)] == [1, 0]


async def test_a_tick_counts_the_delivery_of_a_crashed_claim_without_claiming_its_rows(database, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.rowlock.open_claims.MAX_ROWLOCK_CLAIM_SECONDS", 3600.0)
    async with kit(database, form="rowlock") as on:
        crashed = await on.open("q", attempts=3)
        survivor = await on.open("q", attempts=3)
        await on.publish("q", b"1")
        await fetch(crashed)
        await abandon(crashed)

        async def attempts_after_a_tick():
            survivor._timing.tick_now()
            await survivor.reader._scanner.tick_if_due()
            return await on.sql.fetchval("select attempt from streamfw.message")

        assert await eventually(attempts_after_a_tick) == 1
