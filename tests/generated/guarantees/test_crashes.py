"""Processes that are killed in an app with two brokers. The conformance kit has the promises for one."""

import re
from functools import partial

import pytest

from streamfw import Batch
from streamfw.testing.conformance._promises_crashes import MAX_DEATHS, harmless_dead_letters, restart_until

from .cell import MORTAL, cells
from .forms import SHORT

pytestmark = pytest.mark.slow

APART = "handled apart from all others"  # in the log
UNRECORDED = re.compile(r"(.*advisory|mysql.*rowlock|postgres_own_rowlock|postgres_wal)-.*")


@cells("postgres_lease-none", MORTAL)
@pytest.mark.parametrize("killer_is", ["beside", pytest.param("here", marks=pytest.mark.repetition)])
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
    if not await restart_until(cell, both_ended, MAX_DEATHS if ends else 5, wait=SHORT, **options):
        cell.open_gate()
        await cell.start(static=True, **options)
        await cell.until("both messages have ended", both_ended, tick=0.2)
    assert await dead() == ({killer} if ends else set())


@cells("sqlite_lease-none", [name for name in MORTAL if not UNRECORDED.fullmatch(name) and "rowlock" not in name])
async def test_a_killer_in_a_batch_ends_alone_without_attempts(cell):
    options = {"batch": Batch(16)}
    await cell.register(static=True, **options)
    killer = cell.item("killer", "kill")
    items = await cell.publish(*cell.items(8), killer, *cell.items(8))
    assert await restart_until(cell, partial(cell.have_ended, items), 18, **options)
    assert (await cell.letters()).keys() == {killer}


@cells("sqlite_lease-none", ["sqlite_lease-none", "redis-key"])
async def test_a_killer_is_never_discarded_without_attempts(cell):
    options = {"dead_letter": None}
    await cell.register(static=True, **options)
    items = await cell.publish(cell.item("killer", "kill " * 15 + "pass"))
    await restart_until(cell, partial(cell.have_ended, items), 16, **options)
    await cell.until_handled(items)


async def until_all_run(cell, member, jobs):
    def all_run():
        return all(any(entry.replica == member.name for entry in cell.begins(job)) for job in jobs)

    await cell.until(f"{member.name} runs all jobs", all_run)


@cells("rabbit_quorum-none sqlite_lease-key", MORTAL)
@pytest.mark.parametrize("attempts", [2, pytest.param(1, marks=pytest.mark.repetition)])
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


@pytest.mark.long
@cells("", ["rabbit_quorum-key"])
async def test_fourteen_killers_take_no_other_with_them(cell):
    """The exception to "many killers" names this number, for a low delivery limit."""
    cell.site.options["delivery_limit"] = 20
    assert not await harmless_dead_letters(cell, 14)
