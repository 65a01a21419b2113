"""A process that lives uses no attempt of a message that it never saw, and a repeated settlement counts once.

The leases are longer than the tests, so no message waits for one either.
"""

import re
from itertools import count

from streamfw.administration import Administration

from .cell import CELLS, cells, refusal
from .links import link_of

# Kafka's members do not stay behind a proxy, and the write-ahead log counts no deliveries.
REMOTE = [name for name in CELLS if re.match(r"postgres_(?!wal)|mysql|redis|nats|rabbit|shared", name)]
CLAIMING = [name for name in REMOTE if not name.startswith("shared")]  # a shared reader's claim has no bodies
LEASING = [name for name in REMOTE if re.match(r"\w+_(lease|fair)|redis|nats|shared", name)]
MARK = "unheard"


def lose_a_claim(cell, proxy):
    if not re.fullmatch(r"mysql.*lease", cell.form):
        return proxy.lose_answer(answer=MARK.encode())
    read = []  # its rows arrive before its commit
    proxy.lose_answer(answer=lambda piece: MARK.encode() in piece and read.append(piece))
    return proxy.lose_answer(request=lambda piece: read and b"commit" in piece)


def lose_answer_number(number, proxy):
    answers = count(1)
    return proxy.lose_answer(answer=lambda _: next(answers) == number)


@cells("postgres_lease-key postgres_own_lease-none mysql_lease-key", CLAIMING)
async def test_a_claim_whose_answer_is_lost_uses_no_attempt(cell):
    async with link_of(cell) as (link, start_behind_link):
        await start_behind_link(attempts=2)
        await cell.fence()
        lost = lose_a_claim(cell, link.proxy)
        first = await cell.publish(cell.item(MARK, "fail pass"), cell.item(MARK))
        await cell.until("the answer is lost", lost.is_set)
        items = [*first, *await cell.publish(cell.item(MARK))]
        await cell.until("all have begun", lambda: all(map(cell.begins, items)))
        assert [cell.attempts(item)[0] for item in items] == [1, 1, 1]
        await cell.until_handled(items)
    cell.assert_order(items)


@cells("", ["mysql_own_lease-key"])
async def test_a_lease_column_in_whole_seconds_returns_the_attempt_before_the_lease_ends(cell, request):
    """Postgres compares times to find such a row, so tests/features/rows/test_coarse_leases.py stops its clocks."""
    request.getfixturevalue("mysql").sql("alter table job modify leased_until timestamp null")
    async with link_of(cell) as (link, start_behind_link):
        await start_behind_link(attempts=2, lease=9)
        await cell.fence()
        lost = lose_a_claim(cell, link.proxy)
        (item,) = await cell.publish(cell.item(MARK))
        await cell.until("the answer is lost", lost.is_set)
        await cell.until("it has begun", lambda: cell.begins(item), patience=2)
    assert cell.attempts(item) == [1]


@cells("", LEASING)
async def test_no_lost_answer_changes_the_attempts_or_the_dead_letters(cell):
    """Each round loses another answer: of a claim, a retry, an acknowledgement, a dead letter, or anything between."""
    async with link_of(cell) as (link, start_behind_link):
        await start_behind_link(attempts=2)
        await cell.fence()
        for number in range(1, 13):
            lose_answer_number(number, link.proxy)
            retried, doomed, last = await cell.publish(*[cell.item("a", act) for act in ("fail pass", "fail", "")])
            await cell.until_handled([retried, last])
            await cell.until_dead(doomed)
            link.proxy.keep_answers()
            assert [cell.attempts(item) for item in (retried, doomed, last)] == [[1, 2], [1, 2], [1]], number
            cell.assert_order([retried, last])
    letters = await (await Administration.of(cell.client.connection()).dead_letters(f"{cell.site.name}.dead")).list()
    assert len({letter.message_id for letter in letters}) == 12
    assert len(letters) == 12 or cell.form.startswith("shared")  # the letter is a publish, which is repeated


@cells("", [name for name in REMOTE if not refusal(name, "transactions")])
async def test_no_lost_answer_repeats_a_transaction(cell):
    items = []
    async with link_of(cell) as (link, start_behind_link):
        await start_behind_link(attempts=3, transactional=True)
        await cell.fence()
        for number in range(1, 17):
            lose_answer_number(number, link.proxy)
            items += await cell.publish(*cell.items(3, "a", "emit"))
            await cell.until("all results arrive", lambda number=number: len(set(cell.results())) == 3 * number)
            link.proxy.keep_answers()
        await cell.fence()
    assert [cell.attempts(item)[0] for item in items] == [1] * len(items)
    assert len(cell.results()) == len(items) or not cell.form.endswith("lease")
