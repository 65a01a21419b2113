"""The marks of the inbox on Postgres: claims of many processes, owners that restart, and combined statements."""

import asyncio
from collections import Counter
from collections.abc import Sequence

import pytest

from streamfw.brokerkit.combining import Combined
from streamfw.contracts.store.marks import MarkStore
from streamfw.errors import BrokerError, BrokerRefused
from streamfw_postgres.inbox.tables import InboxStatements
from streamfw_postgres.schema.identifiers import with_schema
from streamfw_postgres.sessions.settings import OWN_SESSION_SETTINGS, initialize_session
from tests.brokers.postgres.postgres_kit import kit
from tests.services.postgres import Postgres


async def test_each_message_is_claimed_by_one_process(database: Postgres) -> None:
    """Also if they ask at the same moment, so that no snapshot shows the claim of the other."""
    async with kit(database) as on, kit(database) as other, kit(database) as third:
        processes = [MarkStore.of(one.connection).marks() for one in (on, other, third)]
        for turn in range(100):
            ids = [f"{turn}-{number}" for number in range(10)]
            taken = await asyncio.gather(*(one.claim("c", ids, str(n), 60) for n, one in enumerate(processes)))
            ours = Counter(one for each in taken for one in ids if one not in each)
            assert ours == Counter(ids)


async def test_an_owner_that_restarts_takes_over_its_claims(database: Postgres) -> None:
    """And one that still runs under this name can claim nothing more."""
    async with kit(database) as before, kit(database) as after, kit(database) as other:
        old, new = MarkStore.of(before.connection).marks(), MarkStore.of(after.connection).marks()
        await old.own("1/pod-1")
        assert not await old.claim("c", ["a", "b"], "1/pod-1", 600)
        await old.finish("c", ["b"], "1/pod-1")
        assert (await MarkStore.of(other.connection).marks().claim("c", ["a"], "x", 60))["a"] > 500
        await new.own("2/pod-1")
        assert await new.claim("c", ["a", "b"], "2/pod-1", 600) == {"b": 0.0}
        with pytest.raises(BrokerRefused, match="a newer process uses the inbox owner 'pod-1'"):
            await old.claim("c", ["d"], "1/pod-1", 600)
        await old.release("c", ["a"], "1/pod-1")
        assert await MarkStore.of(other.connection).marks().claim("c", ["a"], "x", 60), "it belongs to the new process"
        assert await new.prune(0, 100) == 2
        assert not await new.claim("c", ["e"], "2/pod-1", 600), "the owner is not pruned"


async def test_concurrent_handlers_share_statements(database: Postgres) -> None:
    async with kit(database) as on:
        marks = MarkStore.of(on.connection).marks()
        await marks.known("c", ["warm"])
        before = on.connection.sent

        async def worker(number: int) -> None:
            for turn in range(50):
                name = f"{number}-{turn}"
                assert not await marks.known("c", [name])
                assert await marks.add("c", [name]) == [name]
                assert await marks.known("c", [name])

        await asyncio.gather(*(worker(number) for number in range(8)))
        assert on.connection.sent - before < 8 * 50


async def test_a_lost_claim_only_reads(database: Postgres) -> None:
    """A lock on the row would be written to the log, which every reader of changes then has to read."""
    async with kit(database) as on:
        marks = MarkStore.of(on.connection).marks()
        assert not await marks.claim("c", ["running", "done"], "first", 600)
        await marks.finish("c", ["done"], "first")
        for taken in (
            await marks.taken("c", "second", ["running", "done", "new"]),
            await marks.claim("c", ["running", "done"], "second", 600),
        ):
            assert taken == {"running": pytest.approx(600, abs=300), "done": 0}
        assert await marks.taken("c", "first", ["running"]) == {}
        sql = await database.connect()
        assert await sql.fetchval("select xmax::text from streamfw.inbox where message_id = 'running'") == "0"
        await sql.close()


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["KNOWN", "TAKEN", "CLAIM"])
async def test_one_plan_serves_all_calls_and_any_size_of_the_table(database: Postgres, name: str) -> None:
    async with kit(database) as on:
        await MarkStore.of(on.connection).marks().known("c", ["warm"])
    sql, text = await database.connect(), with_schema(getattr(InboxStatements, name), "streamfw")
    await initialize_session(sql, OWN_SESSION_SETTINGS)
    await sql.execute("vacuum analyze streamfw.inbox")
    await sql.execute(f"prepare ours as {text}")
    call = "execute ours ('{{c}}', '{{{}}}', '{{1}}', '{{}}', '{{}}', '{{0}}', '{{9}}', '{{x}}', '{{9}}', '{{}}')"
    for number in range(20):
        await sql.execute(call.format(number))
    assert await sql.fetchval("select custom_plans from pg_prepared_statements where name = 'ours'") == 5
    plan = [row[0] for row in await sql.fetch(f"explain {call.format(0)}")]
    scans = [plan[at + 1] for at, line in enumerate(plan) if "Scan" in line and " on inbox x" in line]
    assert scans
    assert all("Index Cond" in line and "message_id = " in line for line in scans)
    await sql.close()


async def test_a_refused_id_fails_alone(database: Postgres) -> None:
    async with kit(database) as on:
        marks = MarkStore.of(on.connection).marks()
        results = await asyncio.gather(
            *(marks.add("c", [name]) for name in ("a", "b\0", "c", "d")), return_exceptions=True
        )
        assert [isinstance(one, BrokerError) for one in results] == [False, True, False, False]
        assert await marks.known("c", ["a", "c", "d"]) == {"a", "c", "d"}


async def test_combined_calls() -> None:
    calls: list[Sequence[int]] = []

    async def double(numbers: Sequence[int]) -> Sequence[int]:
        calls.append(numbers)
        await asyncio.sleep(0.01)
        return [2 * number for number in numbers]

    combined = Combined(double)
    first = asyncio.create_task(combined([1]))
    await asyncio.sleep(0)
    given_up, *others = (asyncio.create_task(combined([n, n + 1])) for n in (3, 5, 7))
    await asyncio.sleep(0)
    given_up.cancel()
    assert await first == [2]
    assert [await one for one in others] == [[10, 12], [14, 16]]
    assert calls == [[1], [5, 6, 7, 8]]
