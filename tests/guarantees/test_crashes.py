"""Promises about processes that are killed."""

import asyncio
import re

import pytest

from streamfw.message import ERROR_TYPE

from .cell import MORTAL, cells
from .forms import SHORT

DEATHS = 9  # no form needs more to find one deadly message with three attempts
APART = "handled apart from all others"  # in the log
UNRECORDED = re.compile(r"(.*advisory|mysql.*rowlock|postgres_own_rowlock|postgres_wal)-.*")


@cells("postgres_rowlock-none mysql_lease-key", MORTAL)
async def test_at_least_once(cell):
    victim = await cell.start(workers=4, lease=SHORT)
    held = cell.item("key0", "hold pass")
    items = await cell.publish(*cell.items(4), held, *cell.items(4), *cell.items(4))
    await cell.until("a handler is at work", lambda: cell.begins(held))
    await cell.kill(victim)
    items += await cell.publish(*cell.items(4))
    await cell.start(workers=4)
    await cell.until_handled(items)
    cell.assert_order(items)


@cells("sqlite_own-none postgres_advisory-key", MORTAL)
async def test_a_crash_counts_as_an_attempt(cell):
    victim = await cell.start(attempts=5, lease=3 * SHORT, static=True)
    (item,) = await cell.publish(cell.item("key", "pause hold pass"))
    await cell.until("the second attempt runs", lambda: len(cell.begins(item)) == 2)
    await cell.kill(victim)
    await cell.start(attempts=5, static=True)
    await cell.until_handled([item])
    assert cell.attempts(item)[:2] == [1, 2]
    cell.judge("crash counts", cell.attempts(item)[2] == 3, cell.attempts(item))


async def restarted_until(cell, done, most, wait=0.0, **options):
    """Replace each member that dies. Return True when `done`, and False after `most` deaths."""
    for _ in range(most):
        member = cell.launch(lease=SHORT, static=True, **options)

        async def decided(member=member):
            return not member.alive() or await done()

        await cell.until("the process has died, or all messages have ended", decided, tick=0.2)
        if member.alive():
            return True
        await asyncio.sleep(wait)
    return False


@cells("rabbit_quorum-key redis-none", MORTAL)
async def test_a_killer_takes_no_other_with_it(cell):
    options = {"attempts": 3, "workers": 4}
    await cell.register(static=True, **options)
    killer, *others = await cell.publish(cell.item("killer", "kill"), *cell.items(40, act="nap"))

    async def all_ended():
        return {killer, *others} <= {*cell.handled(), *await cell.letters()}

    ended = await restarted_until(cell, all_ended, DEATHS if cell.keeps("poison message") else 5, **options)
    letters = await cell.letters()
    assert not letters.keys() - {killer}, "harmless messages are dead letters"
    cell.judge("poison message", ended, f"{len(cell.begins(killer))} deaths")
    if ended:
        assert letters[killer].headers[ERROR_TYPE] == "ProcessDied"
    else:
        cell.open_gate()
        await cell.start(static=True, **options)
        await cell.until_handled([killer, *others])


@cells("postgres_lease-none", MORTAL)
@pytest.mark.parametrize("killer_is", ["beside", pytest.param("here", marks=pytest.mark.soak)])
async def test_a_killer_spares_the_other_broker(cell, killer_is):
    options = {"attempts": 2, "beside": "sqlite"}
    await cell.register(static=True, **options)
    (killer,) = await cell.publish(cell.item("killer", "ambush"), beside=killer_is == "beside")
    (harmless,) = await cell.publish(cell.item("harmless", "linger"), beside=killer_is == "here")
    ends = killer_is == "beside" or cell.keeps("poison message")

    async def dead():
        return {*await cell.letters(), *await cell.letters(beside=True)}

    async def both_ended():
        return {killer, harmless} <= {*cell.handled(), *await dead()}

    # Each restart waits for the leases, so that both messages are due at its start.
    if not await restarted_until(cell, both_ended, DEATHS if ends else 5, wait=SHORT, **options):
        cell.open_gate()
        await cell.start(static=True, **options)
        await cell.until("both messages have ended", both_ended, tick=0.2)
    assert await dead() == ({killer} if ends else set())


async def until_all_run(cell, member, jobs):
    def all_run():
        return all(any(entry.replica == member.name for entry in cell.begins(job)) for job in jobs)

    await cell.until(f"{member.name} runs all jobs", all_run)


@cells("rabbit_quorum-none sqlite_lease-key", MORTAL)
@pytest.mark.parametrize("attempts", [2, pytest.param(1, marks=pytest.mark.soak)])
async def test_a_deploy_and_one_kill_isolate_nothing(cell, attempts):
    options = {"attempts": attempts, "workers": 4, "static": True, "beside": "sqlite", "drain": 0.1}
    old = await cell.start(**options)
    jobs = await cell.publish(*cell.items(4, act="hold"))
    await until_all_run(cell, old, jobs)
    await cell.stop(old)
    victim = await cell.start(lease=3 * SHORT, **options)
    await until_all_run(cell, victim, jobs)
    await cell.kill(victim)
    await until_all_run(cell, await cell.start(**options), jobs)
    await cell.until_handled(await cell.publish(cell.item("unrelated"), beside=True))
    cell.open_gate()
    await cell.until_handled(jobs)
    assert APART not in (cell.site.directory / "log").read_text()


@cells("redis-key", [name for name in MORTAL if not UNRECORDED.fullmatch(name)])
async def test_a_long_job_is_isolated_after_repeated_kills_and_the_state_says_so(cell):
    options = {"attempts": 9, "static": True, "lease": 3 * SHORT, "beside": "sqlite"}
    member = await cell.start(**options)
    (job,) = await cell.publish(cell.item("key", "hold"))
    for _ in range(3 if "rabbit" in cell.form else 2):  # RabbitMQ leaves no evidence of the first kill
        await until_all_run(cell, member, [job])
        assert APART not in (cell.site.directory / "log").read_text()
        await cell.kill(member)
        member = await cell.start(**options)
    await until_all_run(cell, member, [job])
    await cell.until_state("working", "may have killed", "other subscribers wait")
    (unrelated,) = await cell.publish(cell.item("unrelated"), beside=True)
    cell.open_gate()
    await cell.until_handled([job, unrelated])
    assert cell.ledger.by_item("end")[job][0].place < cell.begins(unrelated)[0].place


async def harmless_letters(cell, killers):
    """Return the harmless ones of 60 messages that have become dead letters."""
    options = {"attempts": 3, "workers": 4}
    await cell.register(static=True, **options)
    deadly = {number * 60 // killers for number in range(killers)}
    items = [cell.item(f"key{number % 7}", "kill" if number in deadly else "") for number in range(60)]
    await cell.publish(*items)

    async def all_ended():
        return set(items) <= {*cell.handled(), *await cell.letters()}

    assert await restarted_until(cell, all_ended, 5 * killers, **options)
    return [item for item in await cell.letters() if not item.act]


MANY = ["rabbit_quorum-none", "rabbit_quorum-key", "rabbit_classic-key", "kafka_plain-key", "sqlite_lease-key"]


@cells("", MANY)
async def test_fourteen_killers_take_no_other_with_them(cell):
    assert not await harmless_letters(cell, 14)


@cells("", MANY[:2])
async def test_many_killers(cell):
    letters = await harmless_letters(cell, 24)
    cell.judge("many killers", not letters, letters)
