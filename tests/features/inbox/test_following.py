"""A process whose messages other processes handle asks about many at once."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from streamfw import Message
from streamfw.contracts.following import Followable
from streamfw.contracts.store.marks import MarkId
from streamfw.errors import BrokerRefused
from streamfw.inbox.following import Follower
from tests.virtual_time import elapsed, in_virtual_time

from .rig import message


class SharedSource(Followable):
    def __init__(self, waiting=""):
        self.waiting = [message(one) for one in waiting]
        self.told = []
        self.marks = []

    def follow(self, following):
        self.told.append(following)

    def waiting_from(self, message):
        return self.waiting

    def before_settling(self, message, mark):
        self.marks.append(mark)
        return message.name == "orders"


def identify(message):
    if message.message_id == "!":
        raise LookupError
    return message.message_id.strip("-") or None


class Process:
    def __init__(self, waiting="", lost=4, patience=1, **store):
        self.source = SharedSource(waiting)
        self.follower = Follower(SimpleNamespace(pump=self), identify, patience)
        self.follower.note(0, lost)
        self.store = store
        self.asked = []

    async def ask(self, ids):
        self.asked.append("".join(ids))
        await asyncio.sleep(0)
        return {one: self.store[one] for one in ids if one in self.store}

    def taken(self, ids):
        return self.follower.taken(self.ask, list(ids), message(ids[0]))


def test_it_follows_from_the_fourth_loss_in_a_row_until_a_win():
    process = Process(lost=0)
    for won, lost, told in [(0, 3, []), (1, 9, []), (0, 3, []), (0, 1, [True]), (0, 1, []), (1, 0, [False])]:
        process.source.told.clear()
        process.follower.note(won, lost)
        assert process.source.told == told


@in_virtual_time
async def test_one_statement_answers_for_all_waiting_messages():
    process = Process("a!-bcde", a=0, b=5, d=0, e=0)
    assert await asyncio.gather(process.taken("a"), process.taken("bc")) == [{"a": 0}, {"b": 5}]
    assert await process.taken("d") == {"d": 0}
    process.follower.note(1, 0)
    assert await process.taken("ef") == {"e": 0}
    assert await process.taken("a") == {}
    assert process.asked == ["abcde"]


@pytest.mark.parametrize(("pause", "again"), [(0.08, "z"), (0.1, "zbc"), (1.9, "zbc"), (2.1, "zabc")])
@in_virtual_time
async def test_only_outdated_answers_are_asked_for_again(pause, again):
    process = Process("abc", a=0, b=5)
    await process.taken("y")
    await asyncio.sleep(pause)
    await process.taken("z")
    assert process.asked == ["yabc", again]


@pytest.mark.parametrize(("won", "expected"), [(0, {"a": 7}), (1, {})])
@in_virtual_time
async def test_an_outdated_answer_skips_no_message(won, expected):
    process = Process("a", a=0)
    await process.taken("z")
    process.store["a"] = 7
    process.follower.note(won, 0)
    await asyncio.sleep(3)
    assert await process.taken("a") == expected


@in_virtual_time
async def test_an_answer_does_not_count_for_another_content():
    process = Process("a", a=0)
    await process.taken("z")
    process.store.clear()
    other = MarkId.of("a")
    other.copy_of = 1
    assert await process.taken([other]) == {}


@in_virtual_time
async def test_statements_grow_while_they_find_marks():
    ids = "".join(map(chr, range(200, 1400)))
    process = Process(ids, **dict.fromkeys(ids, 0))
    for _ in range(5):
        await process.taken(ids[0])
        await asyncio.sleep(3)
    assert list(map(len, process.asked)) == [64, 192, 448, 960, 1000]


@in_virtual_time
async def test_a_refused_statement_leaves_the_message_to_its_claim():
    process = Process("ab")
    process.ask = AsyncMock(side_effect=BrokerRefused("too long"))
    assert await process.taken("a") == {}


@pytest.mark.parametrize(("took", "patience", "pause"), [(0.01, 1, 0.08), (1, 1, 0.25), (1, 0.02, 0.02)])
@in_virtual_time
async def test_after_a_lost_claim_it_pauses_once_and_asks_anew(took, patience, pause, monkeypatch):
    monkeypatch.setattr("streamfw.inbox.following.random", SimpleNamespace(uniform=max))
    process = Process("bc", patience=patience, c=0)
    await process.taken("a")
    process.follower.collided(took)
    process.follower.collided(0)
    await process.taken("b")
    assert (elapsed(), process.asked) == (pause, ["abc", "b"])


@pytest.mark.parametrize("source", [SharedSource, object])
@in_virtual_time
async def test_a_new_source_begins_afresh(source):
    process = Process("ab", b=0)
    await process.taken("a")
    process.follower.ended(message("c", lane=1), None)
    process.source = source()
    assert await process.taken("b") == {}
    assert not process.follower.holds_back([message("d", lane=1)])


async def test_a_dead_letter_holds_back_only_its_lane_until_it_is_marked_or_lost():
    def held():
        return [lane for lane in (None, 0, 1, 2, 3, 4) if follower.holds_back([plain, message("z", lane=lane)])]

    process = Process()
    follower = process.follower
    plain = Message(name="orders", body=b"")
    lost = message("b", lane=2)
    write = AsyncMock(side_effect=[False, True])
    for one in plain, message("a", lane=0), message("!", lane=1), lost, message("c"), message("d", lane=3, name="x"):
        follower.ended(one, write)
    mark, mark_without_key, *_ = process.source.marks
    assert (await mark(), held()) == (False, [0, 1, 2])
    assert (await mark(), held()) == (True, [1, 2])
    assert (await mark_without_key(), held()) == (True, [2])
    lost.lost = True
    assert held() == []
    write.assert_called_with("a")
