"""The plan of each statement over a million rows, and how much it reads."""

import asyncio
import json
from typing import Any

import asyncpg
import pytest

from streamfw_postgres import PostgresBroker, migrate
from streamfw_postgres.admin.dead_letters import statements as dead_letter_statements
from streamfw_postgres.broadcasts import _REMOVE_GROUPS_SQL
from streamfw_postgres.consume import batch_statements as batched
from streamfw_postgres.consume.claim_cursors import ClaimCursors
from streamfw_postgres.consume.polling import _POLL_SQL
from streamfw_postgres.consume.statements import ABOVE_ALL_PRIORITIES, Statements
from streamfw_postgres.consume.transaction import handler_ack_sql
from streamfw_postgres.inbox.tables import InboxStatements
from streamfw_postgres.publish.statements import PublishStatements
from streamfw_postgres.publish.waiting_messages import CANCEL_SQL, RESCHEDULE_SQL
from streamfw_postgres.rowlock.statements import LockStatements
from streamfw_postgres.schema.fair import FIRST_TURN
from streamfw_postgres.schema.identifiers import with_schema
from streamfw_postgres.schema.shards import ALL_SHARDS
from streamfw_postgres.sessions.settings import OWN_SESSION_SETTINGS, initialize_session
from streamfw_postgres.unique.tables import SWEEP_SQL
from tests.brokers.postgres.postgres_kit import ack, fetch, kit
from tests.helpers import eventually
from tests.services.postgres import NEWEST, OLDEST, Postgres, own

pytestmark = pytest.mark.cases("repetition", unshared="postgres15")  # another version

MILLION = 1_000_000
FILL = f"""
insert into streamfw.message (consumer, priority, message_id, body)
  select 1 + g % 2, g % 3, g::text, 'x' from generate_series(1, {MILLION}) g;
insert into streamfw.message (consumer, run_at, message_id, body)
  select 1, now() + g * interval '1 s', g::text, 'x' from generate_series(1, {MILLION // 10}) g;
insert into streamfw.message (consumer, message_id, body) select 3, g::text, 'x' from generate_series(1, 10) g;
"""
RANGES = "array[-1099511627776, 0, 1], array[0, 300000, -1], array[0, 1, 1099511627776]"


@pytest.fixture(params=["postgres", "postgres15"])
def unshared(request, services_directory):
    """On a shared server, another test's open transaction prevents pruning, which doubles the pages of an update."""
    kind = NEWEST if request.param == "postgres" else OLDEST
    with own(kind, services_directory, settings={"autovacuum": "off"}) as server:
        yield server.facts


@pytest.fixture
async def filled(unshared: Postgres) -> Any:
    await migrate(PostgresBroker(unshared.dsn))
    connection = await unshared.connect()
    await initialize_session(connection, OWN_SESSION_SETTINGS)
    await connection.execute("set plan_cache_mode = force_generic_plan")
    await connection.execute(
        "select streamfw.register_group('q', 'a'), streamfw.register_group('q', 'b'), "
        "streamfw.register_group('small', 'a')"
    )
    await connection.execute(FILL)
    try:
        yield connection
    finally:
        await connection.close()


async def _explained(connection: asyncpg.Connection[Any], sql: str, types: str, values: str) -> dict[str, Any]:
    """The plan as it ran; nothing stays changed."""
    transaction = connection.transaction()
    await transaction.start()
    try:
        await connection.execute(f"prepare tested {f'({types})' if types else ''} as {sql}")
        call = f"tested({values})" if values else "tested"
        text = await connection.fetchval(f"explain (analyze, buffers, format json) execute {call}")
        await connection.execute("deallocate tested")
    finally:
        await transaction.rollback()
    plan: dict[str, Any] = json.loads(text)[0]["Plan"]
    return plan


def _nodes(plan: dict[str, Any]) -> list[dict[str, Any]]:
    return [plan, *(node for child in plan.get("Plans", ()) for node in _nodes(child))]


def _check(plan: dict[str, Any], most_buffers: int | None, whole: frozenset[str] = frozenset()) -> None:
    nodes = _nodes(plan)
    scans = [n["Relation Name"] for n in nodes if n["Node Type"] in ("Seq Scan", "Bitmap Heap Scan")]
    assert set(scans) <= {"consumer", "member", *whole}, "which are small"
    # Sorted is only what a statement was given or answers, never what is in the table.
    assert [n for n in nodes if "Sort" in n["Node Type"] and n["Actual Rows"] > 200] == []
    read = plan["Shared Hit Blocks"] + plan["Shared Read Blocks"]
    assert most_buffers is None or read <= most_buffers, f"{read} buffers"


# Pages that one row may cost: itself, its new version, and a descent of each index for both (how many of them, the
# server's fill of its pages decides). 200 rows by this are far from what a walk over a million rows reads (10,000).
A_ROW = 20
MANY = 200 * A_ROW
# The first call of a function plans the statements in it. It reads the system catalogue for that: 450 pages, and more
# after autovacuum has analysed a table.
CALL = 1500
SOME = f"array[{', '.join(map(str, range(1, 201)))}]"
CLAIM = (
    "int, int, bigint, float8, int, bigint[], bigint[], bigint[], bigint[]",
    f"1, 200, 42, 30, 1000000, {RANGES}, array[0]",
)
CLAIM_IN_TIME = (f"{CLAIM[0]}, float8", f"{CLAIM[1]}, 'infinity'")
COMBINED = (
    "bigint[], bigint[], int[], int[], bigint[], float8[], bigint[], bigint[]",
    "array[2, 4], array[0], array[1, 3], array[100, 100], array[42, 43], array[30, 30], array[1000, 1000], array[1, 2]",
)
LOCK = ("int, int, int, bigint[], bigint[], bigint[], bigint[]", f"1, 200, 1000000, {RANGES}, array[0]", MANY)
TAKE = "int, text[], bigint, int, {}, bigint, bool"
PUBLISH_TYPES = "text[], text[], text[], bytea[], bytea[], int[], float8[], text[]"
PUBLISH_VALUES = (
    "array['q', 'q'], array['a', 'b'], array[null, 'k'], array[null, null]::bytea[], array['x', 'y']::bytea[], "
    "array[0, 0], array[0, 1], array['q', 'z']"
)
# Types and values of the parameters, and how many pages may be read at most. None: as many as it has to look at, by an
# index.
STATEMENTS: dict[str, tuple[str, str, int | None]] = {
    "claim": (*CLAIM_IN_TIME, MANY),
    "release_unseen": ("int, bigint, bigint[]", "1, 42, array[0]", None),
    "claim_ordered": (
        f"{CLAIM[0]}, bigint[], bigint, bigint, text[], text",
        f"{CLAIM[1]}, array[1, 2], {ALL_SHARDS}, 9, array['hot'], '3:9:5'",
        MANY,
    ),
    "combined": (f"{COMBINED[0]}, float8", f"{COMBINED[1]}, 'infinity'", MANY),
    "combined_ordered": (
        f"{COMBINED[0]}, bigint[], bigint[], int[], bigint[]",
        f"{COMBINED[1]}, array[{ALL_SHARDS}, 7], array[9, 9], array[1], array[9]",
        MANY,
    ),
    "tick": ("int", "1", 1000),
    "tick_ordered": ("int, bigint[], bigint, text[]", f"1, array[1, 2], {ALL_SHARDS}, array['hot']", 1000),
    "due": ("int", "1", 1000),
    "due_ordered": ("int, bigint[], bigint, text[]", f"1, array[1, 2], {ALL_SHARDS}, array['hot']", 1000),
    "ack": ("bigint[], bigint[]", f"{SOME}, array[0]", 1000),
    "ack_ordered": ("bigint[], bigint[], int, bigint", f"{SOME}, array[0], 1, 9", 1000),
    "settle_others": (
        "bigint[], bigint[], int[], float8[], bytea[], text",
        "array[2, 4, 6, 8], array[0, 0, 0, 0], array[1, 2, 3, 4], array[9, 0, 0, 0], "
        "array[null, null, null, null]::bytea[], 'q'",
        300,
    ),
    "settle_others_ordered": (
        "bigint[], bigint[], int[], float8[], bytea[], text, int, bigint",
        "array[2, 4, 6, 8], array[0, 0, 0, 0], array[1, 2, 3, 4], array[9, 0, 0, 0], "
        "array[null, null, null, null]::bytea[], 'q', 1, 9",
        300,
    ),
    "renew": ("bigint[], bigint[], float8", f"{SOME}, array[0], 30", MANY),
    "publish_to_one_queue": (
        "text, text[], text[], bytea[], bytea[], int[]",
        "'q', array['a', 'b'], array[null, 'k'], array[null, null]::bytea[], array['x', 'y']::bytea[], array[0, 0]",
        200,
    ),
    "publish_single": (
        "text, text, bytea, bytea, text",
        "'a', 'k', null, 'x', 'q'",
        200,
    ),
    "insert_single": ("text, text, bytea, bytea, text", "'a', 'k', null, 'x', 'q'", 200),
    "publish": (PUBLISH_TYPES, PUBLISH_VALUES, 200),
    "mark": ("bigint, bigint, int", "5, 0, 100", 60),
    "tick_journal": ("int", "1", 1000),
    "lock_claim": LOCK,
    "lock_claim_for_journal": LOCK,
    "lock_lease": ("bigint[], bigint, float8", f"{SOME}, 42, 30", MANY),
    "lock_mark_interrupted": ("bigint[]", SOME, MANY),
    "lock_delete": ("bigint[]", SOME, MANY),
    "lock_delete_with_entry": ("bigint[], int, bigint", f"{SOME}, 1, 7", MANY),
    "lock_write_not_acked": (
        "bigint[], bigint[], int[], float8[], bytea[], text",
        "array[2, 4, 6, 8], array[0, 0, 0, 0], array[1, 2, 3, 4], array[9, 0, 0, 0], "
        "array[null, null, null, null]::bytea[], 'q'",
        300,
    ),
    "transaction_ack_marking": ("bigint, bigint, text, text, bigint, bigint, float8", "5, 0, 'c', 'm', 1, 2, 60", 1000),
    "transaction_ack": ("bigint, bigint", "5, 0", 1000),
    "transaction_ack_ordered": (
        "bigint[], bigint[], int, bigint",
        f"{SOME}, array[0], 1, 9",
        1000,
    ),
    "publish_if_subscribed": (PUBLISH_TYPES, PUBLISH_VALUES, 200),
    "publish_in_transaction": (PUBLISH_TYPES, PUBLISH_VALUES, 200),
    "ensure_queue": ("text", "'q'", CALL),
    "register_group": ("text, text", "'q', 'a'", CALL),
    "sweep_replies": ("text, text", "'streamfw.reply.', 'streamfw.reply.x'", 200),
    "remove_listeners": ("text, text, float8", "'small', 'a', 300", 200),
    "remove_orphans": ("", "", 200),
    "shorten_leases": ("float8", "3600", None),
    "remove_group": ("text, text", "'small', 'a'", CALL),
    "end_late": ("bigint[], text[], float8[]", f"{SOME}, {SOME}::text[], {SOME}", MANY),
    "unlocked": ("bigint[]", SOME, MANY),
    "existing_ids": ("bigint[]", SOME, 1000),
    "ours": ("bigint[], bigint[]", f"{SOME}, array[0]", 1000),
    "sizes": ("bigint[], bigint[]", f"{SOME}, array[0]", 1000),
    "bodies": ("bigint[], bigint[]", f"{SOME}, array[0]", 1000),
    "share_keys": (
        "int[], bigint[], float8[], bigint[], int[], int[]",
        "'{1}', '{9}', '{30}', '{7}', '{5}', '{1}'",
        1000,
    ),
    "usual_priority": ("int, bool", "1, true", 200),
    "make_fair": ("int", "3", CALL),
    "join_rounds": ("bigint[]", SOME, MANY),
    "end_holds": ("int, bigint", f"1, {ALL_SHARDS}", 200),
    "release_and_hold": (
        "int, bigint, bigint[], bigint[], int[], float8[], bool[], bytea[]",
        "1, 9, array[2, 4], array[0, 0], array[2, 1], array[9, 0], array[false, false], array[null, null]::bytea[]",
        300,
    ),
    "move_round": ("int, int", f"1, {FIRST_TURN + 5}", 200),
    "restart_rounds": ("int", "1", 200),
    "record_seen": ("int[], text[]", "'{1}', '{a}'", 200),
    "shards_of": ("bigint[]", SOME, 1000),
    "leave": ("int[], bigint[]", "array[1], array[9]", 200),
    "store_attempts": ("bigint[], bigint[], int[]", "array[5, 6], array[0, 0], array[2, 2]", 200),
    "dead consumers": ("text", "'q'", 200),
    "dead end": ("", "", 200),
    "dead turn": ("text", "'q'", 200),
    "dead group": ("text, text", "'q', 'a'", 200),
    "dead requeue": ("bigint[], int[], bytea[]", "array[5, 6], array[1, 2], array[null, null]::bytea[]", 400),
    "dead discard": ("bigint[]", "array[5, 6]", 200),
    "dead ids run_at is null": ("int", "-1", 1000),
    "dead ids run_at is not null": ("int", "-1", 1000),
    "dead page": ("bigint[]", "array[5, 6]", 200),
    "dead list run_at is null": ("int, int", "1, 100", 1000),
    "dead list run_at is not null": ("int, int", "1, 100", 1000),
    # No index has message ids, so these read all letters of their consumer. This one has none.
    "dead find run_at is null": ("int, text[]", "-1, array['5']", 1000),
    "dead find run_at is not null": ("int, text[]", "-1, array['5']", 1000),
    "dead take run_at is null": (TAKE.format("int"), f"1, null, {2 * MILLION}, 200, -9, 0, false", MANY),
    "dead take run_at is not null": (
        TAKE.format("timestamptz"),
        f"1, null, {2 * MILLION}, 200, '-infinity', 0, false",
        MANY,
    ),
    "dead purge run_at is null": ("int, text[], bigint, int", f"1, null, {2 * MILLION}, 200", MANY),
    "dead purge run_at is not null": ("int, text[], bigint, int", f"1, null, {2 * MILLION}, 200", MANY),
    # Looked for by message id, among the letters of other groups: as many reads as there are.
    "dead copies run_at is null": ("int, text[], bigint", f"1, array['5'], {2 * MILLION}", None),
    "dead copies run_at is not null": ("int, text[], bigint", f"1, array['5'], {2 * MILLION}", None),
    "depth": ("int[], int[]", "array[1], array[1000]", 1000),
    "neighbours": ("int, int", "1, 0", CALL),
    "entries": ("int, bigint, bigint, int", "1, 1, 300000, 200", 200),
    "end_of_run": ("int, bigint, bigint, text[]", "1, 1, 300000, array['k']", 200),
    "claim_ids": ("int, bigint[], bigint, float8, int, float8", f"1, {SOME}, 42, 30, 1000000, 'infinity'", MANY),
    "unlock_neighbours": ("int", "1", CALL),
    "subscribe": ("text, text, text", "'q', 'a', 'q.dead'", CALL),
    "poll": (
        "int[], bigint[], bool[], float8, bigint[]",
        "'{1, 2, 3, 4}', '{null, 255, null, 1}', '{f, f, f, f}', 1, '{7}'",
        200,
    ),
    "publish_unique": (
        "text, text, text, float8, text, text, bytea, bytea, int, float8, bool, bool",
        "'q', 'key', 'replace', 0, 'new', null, null, 'x', 0, 0, true, true",
        CALL,
    ),
    "cancel": ("text, text, text", "'q', null, 'key'", CALL),
    "reschedule": ("text, text, text, float8", "'q', null, 'key', 5", CALL),
    "sweep_unique": ("text, text", "'', ''", CALL),
    "lock_delete_entry": ("int, bigint", "1, 42", 1000),
    "lock_write_entry": ("int, bigint, text, bigint[], bigint, bigint, bigint", f"1, 99, '5', {SOME}, -9, -8, -7", 200),
    "lock_fold": ("int, bigint[], bigint[], bigint[]", "1, array[7], array[8], array[9]", 8000),
}


async def _each_priority_starts_at_its_own_hint(filled: asyncpg.Connection[Any]) -> None:
    """The ranges are index conditions, on servers without skip scan as well."""
    plan = await _explained(filled, Statements().claim, *CLAIM_IN_TIME)
    (scan,) = [n for n in _nodes(plan) if n.get("Index Name") == "message_ready"]
    for part in ("consumer", "ROW(priority, id) > ROW(", "priority <"):
        assert part in scan["Index Cond"]
    assert scan.get("Rows Removed by Filter", 0) == 0


@pytest.mark.long
async def test_plans_over_a_million_rows(filled: asyncpg.Connection[Any]) -> None:
    """All of them over one table: filling it takes longer than the rest."""
    await _each_priority_starts_at_its_own_hint(filled)
    statements = Statements()
    sql = vars(statements) | {f"lock_{name}": text for name, text in vars(LockStatements()).items()}
    sql |= {f"dead {name}": text for name, text in dead_letter_statements("streamfw").items()}
    sql |= vars(PublishStatements("streamfw"))
    unique = {"cancel": CANCEL_SQL, "reschedule": RESCHEDULE_SQL, "sweep_unique": SWEEP_SQL}
    sql |= {name: with_schema(text, "streamfw") for name, text in unique.items()}
    sql["remove_listeners"] = with_schema(_REMOVE_GROUPS_SQL, "streamfw")
    sql["combined"] = with_schema(batched.CLAIM, "streamfw")
    sql["combined_ordered"] = with_schema(batched.CLAIM_ORDERED, "streamfw")
    sql["poll"] = with_schema(_POLL_SQL, "streamfw")
    sql["transaction_ack"] = handler_ack_sql("streamfw", None, fenced=False, single=True, guarded=False)
    sql["transaction_ack_ordered"] = handler_ack_sql("streamfw", None, fenced=True, single=False, guarded=False)
    await filled.execute("set streamfw.lock_timeout = 0")  # as a chained transaction has saved it
    mark = with_schema(InboxStatements.AFTER_ACK, "streamfw")
    sql["transaction_ack_marking"] = handler_ack_sql(
        "streamfw", None, fenced=False, single=True, guarded=True, then_sql=mark
    )
    assert set(sql) == set(STATEMENTS), "every statement of the package is explained here"
    await filled.execute(
        "insert into streamfw.claim_journal select 1, t, '5', array(select generate_series(100 * t, 100 * t + 200)) "
        "from generate_series(7, 9) t"
    )
    await filled.execute(
        "insert into streamfw.unique_key (queue, key, ids) values ('q', 'key', array[5, 6]), ('q', 'gone', array[0])"
    )
    await filled.execute("insert into streamfw.member values (1, 9, now() + interval '1 h', 7)")
    for statistics in (False, True):
        if statistics:
            await filled.execute("vacuum analyze streamfw.message")
        for name, (types, values, most) in STATEMENTS.items():
            plan = await _explained(filled, sql[name], types, values)
            try:
                _check(plan, most, frozenset({"unique_key"}) if name == "sweep_unique" else frozenset())
            except AssertionError as error:
                error.add_note(f"{name}, {statistics=}")
                raise
    plan = await _explained(filled, statements.claim, *CLAIM_IN_TIME)
    assert plan["Actual Rows"] == 200
    assert {n.get("Index Name") for n in _nodes(plan)} >= {"message_ready", "message_pkey"}
    by_ids = f"1, array['5'], {2 * MILLION}, 1, -9, 0, false"
    plan = await _explained(filled, sql["dead take run_at is null"], TAKE.format("int"), by_ids)
    assert "hashed SubPlan" in str(plan), "a search may have chosen 100,000 ids"


async def test_a_long_foreign_transaction_does_not_make_claims_walk_over_the_dead(database: Postgres) -> None:
    total, size = 20_000, 200
    async with kit(database, poll=1.0) as on:
        source = await on.open("q")
        await on.sql.execute(
            "insert into streamfw.message (consumer, message_id, body) "
            f"select 1, g, 'x' from generate_series(1, {total}) g"
        )
        other = await database.connect()
        try:
            async with other.transaction(isolation="repeatable_read"):
                await other.fetchval("select count(*) from streamfw.consumer")  # its snapshot is taken
                for _ in range(total // size):
                    await ack(source, await fetch(source, size))
                reads = "select idx_tup_read from pg_stat_user_indexes where indexrelname = 'message_ready'"

                async def flushed() -> bool:
                    await on.flush_statistics()
                    return int(await on.sql.fetchval(reads)) >= total

                await eventually(flushed)
                read = await on.sql.fetchval(reads)
        finally:
            await other.close()
    ticks = source.reader.group.claim_connection.statements - total // size
    # Each claim reads what it takes; each tick may walk over all of it. From the bottom it would be total / 2 a claim.
    assert read <= 2 * total + total * (ticks + 1)
    assert read < total * (total / size) / 4


def test_the_ranges_of_hints_cover_everything_above_the_hints_once() -> None:
    range_starts = ClaimCursors()
    assert range_starts.ranges(0.0) == ([-ABOVE_ALL_PRIORITIES], [0], [ABOVE_ALL_PRIORITIES])
    range_starts.claimed(0, 10, full=True)
    range_starts.claimed(5, 7, full=True)
    assert range_starts.ranges(1.0) == ([-ABOVE_ALL_PRIORITIES, 0, 5], [0, 10, 7], [0, 5, ABOVE_ALL_PRIORITIES])
    range_starts.apply_tick([0], [4])
    assert range_starts.ranges(1.0) == ([-ABOVE_ALL_PRIORITIES, 0, 5], [0, 3, 7], [0, 5, ABOVE_ALL_PRIORITIES])
    range_starts.rewind_to(5, 2)
    range_starts.rewind_to(9, 2)
    assert range_starts.ranges(1.0) == ([-ABOVE_ALL_PRIORITIES, 0, 5], [0, 3, 1], [0, 5, ABOVE_ALL_PRIORITIES])
    range_starts.clear()
    assert range_starts.ranges(9.0) == ([-ABOVE_ALL_PRIORITIES], [0], [ABOVE_ALL_PRIORITIES])


def test_claims_pass_over_what_others_have_taken() -> None:
    """Only if there are others, and not after a row came back."""
    starts = ClaimCursors()
    starts.claimed(0, 100, full=True, first=1)
    starts.claimed(0, 900, full=True, first=801)  # 700 others between them
    assert starts.ranges(0.0)[1] == [0, 900]
    starts.has_neighbours = True
    assert starts.ranges(0.0)[1] == [0, 900 + 630]
    starts.apply_tick([0], [850])
    assert starts.ranges(0.0)[1] == [0, 849]
    starts.claimed(0, 1700, full=True, first=850)
    starts.claimed(0, 2500, full=True, first=2401)
    starts.rewind_to(0, 1000)
    assert starts.ranges(0.0)[1] == [0, 999]
    starts.claimed(0, 2600, full=False, first=1000)
    assert starts.ranges(0.0)[1] != [0, 2600], "a short queue is read from further back"


def test_hints_lag_while_claims_are_short() -> None:
    range_starts = ClaimCursors()
    range_starts.ranges(0.0)
    range_starts.claimed(0, 10, full=False)
    # Nothing is known to be old enough.
    assert range_starts.ranges(0.05) == ([-ABOVE_ALL_PRIORITIES], [0], [ABOVE_ALL_PRIORITIES])
    range_starts.ranges(0.15)
    range_starts.claimed(0, 20, full=False)
    assert range_starts.ranges(0.3) == ([-ABOVE_ALL_PRIORITIES, 0], [0, 10], [0, ABOVE_ALL_PRIORITIES])
    range_starts.claimed(0, 30, full=True)
    assert range_starts.ranges(0.31) == ([-ABOVE_ALL_PRIORITIES, 0], [0, 30], [0, ABOVE_ALL_PRIORITIES])
    range_starts.record_empty_claim()
    assert range_starts.ranges(0.32) == ([-ABOVE_ALL_PRIORITIES, 0], [0, 10], [0, ABOVE_ALL_PRIORITIES])


def test_a_queue_with_very_many_priorities_keeps_its_ranges_few() -> None:
    range_starts = ClaimCursors()
    for priority in range(1000):
        range_starts.claimed(priority, 5, full=True)
    range_starts.apply_tick(range(1000), [3] * 1000)
    assert len(range_starts.ranges(1.0)[0]) == 65


async def test_claims_do_not_wait_for_a_long_look_at_the_queue(
    database: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each look seems slow here. So it moves to another connection, and still finds what came back."""
    monkeypatch.setattr("streamfw_postgres.consume.queue_scanner._SLOW_TICK_SECONDS", 1e-9)
    async with kit(database, poll=0.05) as on:
        source = await on.open("q", prefetch=10)
        await on.publish("q", b"1")
        await ack(source, await fetch(source))
        waiting = asyncio.create_task(fetch(source))
        await eventually(lambda: on.connection.scan_connection.statements)
        await on.sql.execute(
            "insert into streamfw.message (id, consumer, message_id, body) overriding system value "
            "values (-5, 1, 'late', 'late')"
        )
        assert [d.body for d in await asyncio.wait_for(waiting, 5)] == [b"late"]
        await on.publish("q", b"delayed", delay=0.1)
        assert [d.body for d in await asyncio.wait_for(fetch(source), 5)] == [b"delayed"]
