"""When a worker waits for a lock. The store's answers are given by the test."""

import asyncio
from types import SimpleNamespace

import pytest

from streamfw.brokerkit.local_rates import MemoryRates
from streamfw.contracts.limits import NamedLimit
from streamfw.engine.limits import locks, reservations
from streamfw.engine.limits.gate import Gate
from streamfw.engine.limits.limiter import Limiter
from tests.helpers import eventually

MESSAGE = SimpleNamespace(key="k")


@pytest.fixture
async def lock(monkeypatch):
    """A lock that was refused, then free while nothing claimed it, and is taken again."""
    limiter = locks.create_limiter([NamedLimit(1, by="key", shared=True, name="locks")], None, ())
    lock = SimpleNamespace(limiter=limiter, is_free=False, grants=0)

    async def reserve(self, keys):
        granted = set(keys) if lock.is_free else set()
        lock.grants += len(granted)
        return granted

    async def enter(*arguments):
        return lock.is_free

    monkeypatch.setattr(Limiter, "reserve", reserve)
    monkeypatch.setattr(Limiter, "acquire", enter)
    monkeypatch.setattr(locks, "_TURN_TIMEOUT", 6000)
    for _ in range(2):
        assert not await limiter.reserve(["k"]), "no turn was missed yet"
    lock.is_free = True
    await eventually(lambda: lock.grants)
    lock.is_free = False
    assert await limiter.reserve(["k", "other"]) == {"k"}
    yield lock
    await limiter.close()


async def test_one_worker_waits_after_a_missed_turn(lock):
    entering = asyncio.create_task(lock.limiter.acquire(MESSAGE))
    await eventually(lambda: lock.limiter.waiting_count)
    assert not await lock.limiter.acquire(MESSAGE)
    lock.is_free = True
    assert await entering


async def test_a_turn_starts_no_handler_that_the_gates_refuse(lock, monkeypatch):
    async def refuse(*arguments):
        return False

    monkeypatch.setattr(Limiter, "acquire", refuse)
    grants_before = lock.grants
    lock.is_free = True
    assert not await lock.limiter.acquire(MESSAGE)
    assert lock.grants > grants_before


async def test_a_pause_ends_the_wait(lock):
    entering = asyncio.create_task(lock.limiter.acquire(MESSAGE))
    await eventually(lambda: lock.limiter.waiting_count)
    lock.limiter.interrupt()
    assert not await entering


async def test_a_worker_gives_up_on_a_long_handler(lock, monkeypatch):
    monkeypatch.setattr(locks, "_TURN_TIMEOUT", 0.01)
    assert not await asyncio.wait_for(lock.limiter.acquire(MESSAGE), 20)
    assert not await lock.limiter.reserve(["k"])


async def test_a_holder_that_has_given_its_permit_back_leaves_the_next_turn_to_a_waiter(monkeypatch):
    monkeypatch.setattr(reservations, "_POLL_INTERVAL", 6000)
    limit = NamedLimit(1, by="key", shared=True, name="locks")
    shared = {id(limit): reservations.SharedLimit("locks", None, MemoryRates())}
    holder, waiter = (reservations.Reservations(name, None, shared) for name in "ab")
    held, awaited = (Gate(limit, "k", stored=True) for _ in range(2))
    await holder.reserve_now([held])
    held.record_start(0)
    for _ in range(2):
        await waiter.reserve_now([awaited])
    held.record_end()
    await eventually(lambda: not held.lease.permits)
    await holder.reserve_now([held])
    permits = held.lease.permits
    await holder.close([held])
    assert permits == 0
