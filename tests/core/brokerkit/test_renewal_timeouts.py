"""The times of a lease fit together, and an attempt to connect that hangs does not hold up the next."""

import asyncio
from itertools import count

import pytest

from streamfw.brokerkit.leases import term as times
from streamfw.brokerkit.leases.renewal_timeouts import RenewalTimeouts
from streamfw.contracts.leases import MAX_LEASE_SECONDS, MIN_LEASE_SECONDS
from tests.helpers import eventually
from tests.virtual_time import about, in_virtual_time, moment, now


@pytest.mark.parametrize("lease", [MIN_LEASE_SECONDS, 2, 10, 30, 600, MAX_LEASE_SECONDS])
def test_an_owner_reconnects_within_its_term_and_within_the_grace_of_others(lease):
    term = times.term_of(lease)
    reconnecting = times.renewal_retry_delay(term) + times.reconnect_delay(term)
    assert times.RENEW_AFTER * term + lease + reconnecting < times.VALID_FOR * term
    assert times.longest_silence(term) < lease
    assert 2 * reconnecting <= times.grace_of(term)


async def test_the_first_connection_is_used_and_later_ones_are_closed():
    numbers, closed, pace = count(1), [], RenewalTimeouts()
    pace.add_term(0.02)
    pace.is_failing = True

    async def attempt():
        number = next(numbers)
        try:
            await asyncio.sleep(0 if number == 7 else 1000)
        except asyncio.CancelledError:
            return number  # it has succeeded just then
        return number

    assert await pace.connect(attempt, closed.append) == 7
    await eventually(lambda: set(closed) >= {1, 2, 3, 4, 5, 6})
    assert 7 not in closed


async def test_a_slow_server_is_not_given_up_for_the_errors_of_further_attempts():
    numbers, refused, pace = count(1), asyncio.Event(), RenewalTimeouts()
    pace.add_term(0.02)
    pace.is_failing = True

    async def attempt():
        if (number := next(numbers)) == 1:
            return await refused.wait()
        if number > 6:
            refused.set()
        raise OSError("too many connections")

    assert await pace.connect(attempt, print) is True


@in_virtual_time
async def test_a_second_attempt_begins_sooner_while_the_server_is_failing():
    pace = RenewalTimeouts()
    pace.add_term(20)
    pace.add_term(100)
    starts = []

    async def attempt():
        starts.append(now())
        try:
            await asyncio.sleep(0 if len(starts) % 3 == 0 else 1000)
        except asyncio.CancelledError:
            raise OSError("it has failed just then") from None

    async def refused():
        raise OSError("refused")

    for has_failed, pause in ((False, 5), (True, 1), (False, 5)):
        if has_failed:
            with pytest.raises(OSError, match="refused"):
                await pace.connect(refused, pytest.fail)
        began = now()
        await pace.connect(attempt, pytest.fail)
        assert [start - began for start in starts[-3:]] == about([0, pause, pause + 1])
    await moment()
