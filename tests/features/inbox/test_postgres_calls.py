"""What the marks of Postgres decide without their server."""

from unittest.mock import AsyncMock, Mock

import pytest

from streamfw.contracts.store.marks import MarkId
from streamfw.errors import BrokerClosed, BrokerRefused, BrokerUnavailable
from streamfw_postgres.inbox.marks import PostgresMarks
from streamfw_postgres.outbox.addresses import PostgresAddresses
from streamfw_postgres.outbox.relays import PostgresRelayStore
from streamfw_postgres.outbox.tracked import PostgresTrackedMessages
from streamfw_postgres.store.unit import PostgresUnit


@pytest.fixture
def access():
    return Mock(settings=Mock(schema="streamfw"), require_tables=AsyncMock(), renewal_pool=Mock(timeout=1))


@pytest.mark.parametrize(
    ("ids", "count", "new", "statements", "unused"),
    [
        ("a", 1, ["a"], 0, []),
        ("a", 2, [], 0, []),
        ("a", 0, [], 1, []),
        ("abc", 3, ["a"], 0, [["b", "c"]]),
        ("abc", 4, [], 0, []),
        ("abc", 2, ["a"], 0, [["c"]]),
    ],
)
async def test_early_marks_answer_the_inbox_or_are_removed(access, ids, count, new, statements, unused):
    """`count`: the inserted marks, or one more than all if all messages are handled. Only "a" reaches the inbox."""
    marks = PostgresMarks(access).marks()
    early = marks.early("billing", list(ids))
    link = Mock(fetchval=AsyncMock(return_value=["a", "c"]), fetch=AsyncMock(return_value=[]))
    await early.written(f"SELECT {count}", link)
    assert await marks.add("billing", ["a"], Mock(PostgresUnit, terms=Mock(marks=early), link=link)) == new
    assert link.fetch.call_count == statements
    assert [values[1] for _, values in early.unused()] == unused
    assert marks.keep_early(early) == (count == len(ids))
    assert [values[1] for _, values in early.unused()] == ([] if count == len(ids) else unused)


def test_an_id_that_could_fail_gets_no_early_mark(access):
    marks = PostgresMarks(access).marks()
    detoured = MarkId.of("a")
    detoured.former = 0
    assert marks.early("c", ["\ud800", "a\0", "a" * 600, detoured]) is None
    assert marks.early("c", ["a" * 599]) is not None
    assert not marks.keep_early(None)


async def test_a_transaction_that_is_foreign_or_broken(access):
    marks = PostgresMarks(access).marks()
    with pytest.raises(BrokerRefused, match="cannot use this transaction"):
        await marks.add("billing", ["a"], object())
    with pytest.raises(BrokerUnavailable, match="marking a message"):
        await marks.add("billing", ["a"], Mock(PostgresUnit, link=Mock(fetch=AsyncMock(side_effect=OSError))))


async def test_pruning_goes_on_until_nothing_is_left(access):
    access.new_shared().count = AsyncMock(side_effect=[2000, 5, 0])
    assert await PostgresMarks(access).prune_inbox(60) == 2005


async def test_each_first_call_names_a_missing_table_or_a_closed_connection(access):
    store = PostgresMarks(access)
    features = store.marks, PostgresTrackedMessages(access).tracked, PostgresRelayStore(access, None).relays
    marks, tracked, relays = (feature() for feature in features)
    access.require_tables.side_effect = BrokerRefused("run migrate")
    for method, *arguments in [
        (store.inbox,),
        (marks.add, "c", []),
        (marks.known, "c", []),
        (marks.taken, "c", "owner", []),
        (marks.own, "owner"),
        (marks.claim, "c", [], "owner", 1),
        (marks.prune, 1, 1),
        (marks.expire, [], 1, 1),
        (tracked.add, "default", [], 1),
        (tracked.add_in, None, "default", [], 1),
        (tracked.acknowledge, []),
        (tracked.end, []),
        (tracked.overdue,),
        (tracked.due, "default", 1, 1),
        (tracked.waiting,),
        (relays.announce, "outbox", None, 1),
    ]:
        with pytest.raises(BrokerRefused, match="run migrate"):
            await method(*arguments)
    access.check_open.side_effect = BrokerClosed("closed")
    for feature in features:
        with pytest.raises(BrokerClosed):
            feature()


async def test_a_missing_right_is_found_without_a_statement_that_would_fail():
    with pytest.raises(BrokerRefused, match="grant insert on shop"):
        await PostgresAddresses("shop", AsyncMock(side_effect=[False])).note("outbox", "web", "kafka://a")
