"""One member's share of the keys and permits, while the server's answers change."""

import asyncio
import math
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import pytest

from streamfw.brokerkit.leases.rows import OpenRows
from streamfw.brokerkit.leases.source import SourceSettings
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerUnavailable
from streamfw_postgres.consume.maintenance import SourceMaintenance
from streamfw_postgres.consume.shards import ShardMembership
from streamfw_postgres.sessions.dedicated import Cut
from tests.brokers.postgres.fakes import locked, session
from tests.virtual_time import about, in_virtual_time, now

TERM = 100
RENEWAL = TERM / 10
POLL = 1


class Member:
    """Also the server, which has four shards. The id of an open row is its shard."""

    def __init__(self, rows=(), keyed=True, permits=None):
        self.fair = self.fair_permits = 4
        self.free = 0b1111
        self.free_permits = 4
        self.again = None
        self.has_group = True
        self.delay = 0
        self.exchanges = []
        self.events = []
        self.remove_member = AsyncMock()
        self.give_back = AsyncMock()
        self.out = OpenRows()
        self.out.add([SimpleNamespace(id=row) for row in rows])
        role = session(fetch=lambda _, ids: [(row, row) for row in ids])
        host = Mock(upkeep=self, address=0)
        group = Mock(host=host, consumer=1, settle_connection=role, subscription=Mock(permits=permits))
        source = SimpleNamespace(
            in_flight=self.out,
            on_share_gained=lambda: self.events.append("gained"),
            on_share_lost=lambda: self.events.append("lost"),
            notify_others=lambda: self.events.append("tell"),
            release_unstarted=self.give_back,
        )
        settings = SourceSettings(lease=TERM, poll=POLL, max_body=1)
        self.shards = ShardMembership(source, group, settings, Supervisor(), owns_keys=keyed)
        self.shards.start()

    def next_aligned_time(self, at, period):
        return at + period

    async def renew_member(self, _limit, _consumer, _token, _term, kept, _total, used):
        self.exchanges.append(now())
        self.kept = kept
        self.used = used
        await asyncio.sleep(self.delay)
        mine = kept | self.free if self.fair == 4 else kept
        permits = min(max(used, self.fair_permits), self.free_permits)
        return (mine, self.fair, permits, self.fair_permits, self.again) if self.has_group else None

    async def after(self, seconds=0.5, **changes):
        """Return the events since the last call. Changes are announced."""
        if changes:
            vars(self).update(changes)
            self.shards.renew_soon()
        await asyncio.sleep(seconds)
        events, self.events = self.events, []
        return events


async def joined(**options):
    member = Member(**options)
    assert not member.shards.may_claim
    assert member.shards.valid_until == math.inf
    assert await member.after() == ["gained", "tell"]
    assert member.shards.may_claim
    return member


@pytest.mark.parametrize(
    ("changes", "pause"),
    [
        ({}, RENEWAL),
        ({"again": 3}, 3 + POLL / 2),
        ({"again": -3}, POLL / 2),
        ({"free": 1}, POLL),
        ({"has_group": False}, POLL),
        ({"fair": None}, POLL),
    ],
    ids=str,
)
@in_virtual_time
async def test_a_member_asks_sooner_while_its_share_may_change(changes, pause):
    member = Member()
    assert "lost" not in await member.after(2.5 * pause, **changes)
    assert [later - earlier for earlier, later in pairwise(member.exchanges)] == about([pause] * 2)


@in_virtual_time
async def test_many_announcements_cause_few_exchanges():
    member = await joined()
    for _ in range(10):
        assert await member.after(0.001, fair=4) == []
    assert len(member.exchanges) == 2


@in_virtual_time
async def test_a_surplus_shard_is_handed_over_when_its_last_row_has_ended():
    member = await joined(rows=range(4))
    assert await member.after(fair=2) == []
    assert (member.shards.claimable, member.kept) == (0b1010, 0b1111)
    assert 1 < member.give_back.await_count < 6, "a running row may become a retry"
    for row, unwanted, kept in ((0, {0, 2}, 0b1110), (2, {2}, 0b1010)):
        member.give_back.assert_awaited_with(unwanted)
        member.out.remove([row])
        assert await member.after(POLL) == ["tell"]
        assert member.kept == kept
    assert await member.after(fair=4) == ["gained"]
    assert member.shards.claimable == 0b1111


@in_virtual_time
async def test_shards_without_rows_go_first_and_at_once():
    member = await joined(rows=[0])
    assert await member.after(0.1, fair=2) == ["tell"]
    assert member.kept == member.shards.claimable == 0b0101


@in_virtual_time
async def test_leaving_shards_stay_if_the_other_members_have_gone():
    member = await joined(rows=range(4))
    await member.after(fair=1)
    assert await member.after(fair=3) == ["gained"]
    assert member.shards.claimable.bit_count() == 3


@in_virtual_time
async def test_a_member_that_was_removed_starts_over_with_another_token():
    member = await joined(rows=range(4))
    former = member.shards.row.token
    member.remove_member.side_effect = [BrokerUnavailable("away"), None]
    await member.after(fair=2)
    assert await member.after(fair=None) == ["lost"]
    assert not member.shards.may_claim
    assert await member.after(fair=4, free=0b0111) == ["gained", "tell"]
    assert member.shards.claimable == 0b0111
    assert member.shards.row.token != former
    assert member.remove_member.mock_calls == [call(1, former, TERM / 4)] * 2


@pytest.mark.parametrize("is_noticed", [False, True])
@in_virtual_time
async def test_nothing_is_claimed_between_the_end_of_the_term_and_a_late_renewal(is_noticed):
    member = await joined()
    former = member.shards.row.token
    assert member.shards.valid_until == about(member.exchanges[0] + 0.95 * TERM)
    member.delay = 0.9 * TERM
    assert await member.after(0.95 * TERM) == []
    assert not member.shards.may_claim
    member.delay = 0
    if is_noticed:
        member.shards.lose_all()
    assert await member.after(RENEWAL) == ["gained", *["tell"] * is_noticed]
    assert (member.shards.row.token != former) is is_noticed


@in_virtual_time
async def test_permits_are_handed_over_when_they_are_not_in_use():
    permits = Mock(total=4, in_use=3)
    member = await joined(rows=[1], keyed=False, permits=permits)
    assert permits.allow.mock_calls == [call(0), call(4)]
    await member.after(fair_permits=1)
    permits.allow.assert_called_with(1)
    for permits.in_use, used in ((3, 3), (0, 1)):
        await member.after(POLL)
        assert member.used == used
    await member.after(fair_permits=0, fair=0)
    assert not member.shards.may_claim
    member.give_back.assert_awaited_with({1})
    assert await member.after(fair_permits=2) == ["gained"]
    assert member.shards.may_claim
    member.shards.lose_all()
    permits.allow.assert_called_with(0)


@in_virtual_time
async def test_a_member_that_lacks_permits_asks_the_others_until_it_has_them():
    member = Member(keyed=False, permits=Mock(total=4, in_use=0))
    assert await member.after(free_permits=1) == ["gained", "tell"]
    assert await member.after(POLL) == ["tell"]
    assert await member.after(free_permits=4) == ["gained"]


@pytest.mark.parametrize("ends", [False, True])
@in_virtual_time
async def test_a_member_that_stays_away_leaves_after_its_rows_and_its_claim(ends):
    member = await joined(rows=[1])
    member.shards.leave_temporarily(5)
    assert await member.after() == []
    member.give_back.assert_awaited_with({1})
    async with member.shards.claim_lock:
        member.out.remove([1] * ends)
        assert await member.after() == []
    assert await member.after() == ["tell"] * ends
    assert member.remove_member.await_count == ends
    assert await member.after(3) == []
    assert not member.shards.may_claim
    assert await member.after(1) == ["gained", *["tell"] * ends]
    assert member.shards.may_claim


@in_virtual_time
async def test_a_closed_member_tries_to_leave_until_that_has_worked():
    member = await joined()
    token = member.shards.row.token
    await member.shards._tasks.close()
    member.remove_member.side_effect = [BrokerUnavailable("away"), None]
    for events in (["tell"], []):
        member.shards.leave_later(Supervisor())
        assert await member.after(2 * RENEWAL) == events
    assert member.remove_member.mock_calls == [call(1, token, TERM / 4)] * 2


@in_virtual_time
async def test_a_renewal_waits_a_quarter_of_the_term_for_the_row_of_its_group(monkeypatch):
    role = session(fetch=None)
    monkeypatch.setattr("streamfw_postgres.consume.maintenance.SharedConnection", Mock(return_value=role))
    upkeep = SourceMaintenance(Mock(timeout=60), Mock(), Mock())
    free = {"free": True, "known": True}
    taken = {"free": False, "known": True}
    removed = {"free": False, "known": False}
    role.fetch.side_effect = [[taken], locked(), [taken], [free], [removed], Cut("cut"), *[[taken]] * 20]
    assert await upkeep.renew_member(TERM, 1) is free
    assert await upkeep.renew_member(TERM, 1) is None
    with pytest.raises(Cut):
        await upkeep.renew_member(TERM, 1)
    began = now()
    with pytest.raises(BrokerUnavailable, match="has locked the group's row"):
        await upkeep.renew_member(TERM, 1)
    assert TERM / 4 <= now() - began <= TERM / 4 + TERM / 20
    assert {one.kwargs["timeout"] for one in role.fetch.mock_calls} == {TERM / 4}


def test_all_sources_get_the_same_times_for_their_regular_statements():
    upkeep = SourceMaintenance(Mock(timeout=60), Mock(), Mock())
    first = upkeep.next_aligned_time(1000, 10)
    assert 1000 < first < 1010.3
    assert [upkeep.next_aligned_time(first + seconds, 10) for seconds in (-0.1, 0, 5, 9.7)] == about([first + 10] * 4)
