"""What each statement of the inbox stores: tags, the time to keep a mark, and the end of a claim."""

from datetime import timedelta

import pytest

from streamfw.contracts.store.marks import MarkId, MarkStore
from streamfw_postgres.store.scripts import run_script
from tests.brokers.postgres.postgres_kit import kit

pytestmark = pytest.mark.usefixtures("migrated")

HOUR = 3600.0
DAY = timedelta(days=1)
STORED = """select tags, keep, owner, round(extract(epoch from until - now()) / 3600)::int,
  marked_at > now() - interval '1 hour' from streamfw.inbox where consumer = 'c' and message_id = 'm'"""


@pytest.fixture
async def store(database):
    async with kit(database) as on:
        sql = await database.connect()
        yield MarkStore.of(on.connection).marks(), sql
        await sql.close()


def mark(message_id="m", tag=1, content=2, days=1):
    made = MarkId.of(message_id)
    made.tag = tag
    made.content = content
    made.copy_of = 99
    made.keep = days * 24 * HOUR
    return made


async def stored(sql):
    """Return the tags, the keep, the owner, the hours until the claim ends, and whether the mark is recent."""
    return tuple(await sql.fetchrow(STORED))


async def test_each_statement_that_inserts_a_mark_stores_its_tags_and_its_keep(store):
    marks, sql = store
    single = marks.early("c", [mark()])

    async def with_ack(chained):
        insert, values = single.after_ack(chained)
        await sql.execute(f"with gone as (select $1::int, $2::int) {insert}", 0, 0, *values)

    async def claim_and_finish():
        await marks.claim("c", [mark()], "me", HOUR)
        await marks.finish("c", [mark()], "me")

    await sql.execute("set streamfw.lock_timeout = 0")  # as a chained transaction has saved it
    ways = {
        "add": lambda: marks.add("c", [mark()]),
        "finish": lambda: marks.finish("c", [mark()], "me"),
        "claim and finish": claim_and_finish,
        "early": lambda: run_script(sql, [marks.early("c", [mark(), mark("n", 5, 6, days=9)]).statement], None),
        "early single": lambda: run_script(sql, [single.statement], None),
        "early plain": lambda: run_script(sql, [single.unprepared()], None),
        "after an acknowledgement": lambda: with_ack(True),
        "after a commit": lambda: run_script(sql, [single.after_commit()], None),
        "with an acknowledgement": lambda: with_ack(False),
    }
    for name, write in ways.items():
        await write()
        assert await stored(sql) == ([1, 2], DAY, None, None, True), name
        await sql.execute("delete from streamfw.inbox")


@pytest.mark.parametrize("way", ["add", "finish"])
async def test_a_further_tag_renews_a_mark_and_never_shortens_its_keep(store, way):
    marks, sql = store
    await marks.add("c", [mark(content=None, days=2)])
    for tag, days, kept_days in [(2, 1, 2), (3, 5, 5)]:
        await sql.execute("update streamfw.inbox set marked_at = now() - interval '2 hours'")
        further = [mark(tag=tag, content=None, days=days)]
        await (marks.add("c", further) if way == "add" else marks.finish("c", further, "me"))
        assert await stored(sql) == (list(range(1, tag + 1)), kept_days * DAY, None, None, True)


async def test_a_claim_ends_when_its_owner_has_said(store):
    marks, sql = store
    await marks.claim("c", [mark()], "me", 2 * HOUR)
    assert await stored(sql) == (None, DAY, "me", 2, True)
    await marks.renew("me", 3 * HOUR, [("c", "m")])
    await marks.renew("me", 9 * HOUR, [("d", "m"), ("c", "n")])
    await marks.renew("other", 9 * HOUR, [("c", "m")])
    await marks.claim("c", [mark()], "other", 9 * HOUR)
    await marks.release("c", [mark()], "other")
    assert await stored(sql) == (None, DAY, "me", 3, True)
    await sql.execute("update streamfw.inbox set until = now() - interval '1 s'")
    await marks.claim("c", [mark()], "other", 4 * HOUR)
    await marks.finish("c", [mark()], "me")
    assert await stored(sql) == ([1, 2], DAY, "other", 4, True)
    await marks.release("c", [mark()], "other")
    assert await stored(sql) == ([1, 2], DAY, None, None, True)


async def test_a_mark_expires_by_its_own_keep_and_not_during_a_claim(store):
    marks, sql = store
    await sql.execute("""insert into streamfw.inbox (consumer, message_id, marked_at, keep, until)
      select c, id, now() - age * interval '1 day', keep * interval '1 day', now() + until * interval '1 day' from (
        values ('c', 'over', 2, 1, null), ('d', 'over elsewhere', 2, 1, null), ('c', 'claim over', 2, 1, -1),
          ('c', 'old without keep', 4, null, null), ('c', 'kept', 4, 5, null), ('c', 'claimed', 2, 1, 1),
          ('c', 'young without keep', 2, null, null), ('c', 'claimed without keep', 4, null, 1),
          ('d', 'of another consumer', 4, null, null)) v (c, id, age, keep, until)""")
    assert await marks.expire(["c"], 3 * 24 * HOUR, 100) == 4
    left = {row[0] for row in await sql.fetch("select message_id from streamfw.inbox")}
    assert left == {"kept", "claimed", "young without keep", "claimed without keep", "of another consumer"}
