"""Processes of three groups on a Redis stream, and their server, are killed and cut off; see `redis_member`."""

import asyncio
import random
from collections import Counter, defaultdict
from functools import partial

from streamfw import App, PublishError
from streamfw.broker import Subscription
from streamfw.contracts.administration import Administration
from streamfw.errors import OutcomeUnknown
from streamfw_redis import RedisBroker
from tests.faults.lines import lines_of
from tests.faults.pace import Pace
from tests.faults.plan import fault_plan
from tests.faults.processes import Processes
from tests.faults.redis_member import GROUPS, KEYS, LEASE, NAME
from tests.helpers import eventually, worked_off
from tests.publish_results import results_of
from tests.services.proxy import Proxy

KILLED, STILL = "killed", "members that stood still past their lease"
WEIGHTS = {KILLED: 8, "connections reset": 7, "network swallowed": 2, "server killed (SIGKILL)": 2, STILL: 1}


async def redis_run(server, directory, seed, faults, waves):
    """Publish `waves` messages per key during the faults. Return the counts, or fail with what is wrong."""
    async with Proxy.to_tcp("127.0.0.1", server.port) as proxy:
        harm = partial(_harm, server, proxy)
        counts = await run_with_faults(server.url_at(proxy.port), WEIGHTS, harm, directory, seed, faults, waves)
    require_trimmed(server)
    return counts


def require_trimmed(server):
    with server.client() as client:
        assert not any(map(client.xlen, client.scan_iter(_type="stream"))), "finished entries were not trimmed"


async def run_with_faults(url, weights, harm, directory, seed, faults, waves):
    """See `redis_run`. `harm` causes the faults of the server and the network."""
    chance, pace = random.Random(seed), Pace(waves, faults)
    plan, harmed, unknown = fault_plan(weights, faults, chance), {}, set()
    members = Processes(directory, "redis_member", lambda log: [url, str(log)], "member")
    try:
        async with App(broker=RedisBroker(url)).running() as app, asyncio.TaskGroup() as tasks:
            for group in GROUPS:
                await (await app.connection().open(Subscription(NAME, group))).close()
            for name in [await members.start() for _ in range(3)]:
                await members.until_begun(name)
            tasks.create_task(publish(app, waves, pace, unknown))
            for fault in plan:
                name = chance.choice(members.names)
                await members.until_begun(name)
                pace.fault_is_over()  # the next portion flows during this fault
                await asyncio.sleep(chance.uniform(0.1, 0.5))
                if fault in (KILLED, STILL):
                    harmed[name] = fault
                if fault == KILLED:
                    await members.kill(name)
                    await members.start()
                elif fault == STILL:
                    await members.stand_still(name, 1.5 * LEASE)
                else:
                    await harm(fault)
        async with RedisBroker(url).connect() as connection:

            async def left():
                members.check()
                queues = await Administration.of(connection).queues()
                return sum(one.waiting + one.delayed + one.in_work for one in queues)

            await worked_off(left)
        await members.end()
    finally:
        await members.abandon()
    for log in directory.glob("*.err"):  # a short lease also ends in an outage, and on a busy machine
        if "messages in work has ended" in log.read_text():
            harmed.setdefault(log.stem, "lease ended")
    happened = Counter(plan)
    counts = {"kills": happened.pop(KILLED), "faults": dict(happened), "outcome_unknown": len(unknown)}
    return counts | judged(lines_of(directory), waves * KEYS, harmed, unknown)


async def _harm(server, proxy, fault):
    if fault == "server killed (SIGKILL)":
        server.kill()
        await asyncio.to_thread(server.start)
        await eventually(lambda: "Ready to accept" in (server.home / "log").read_text())
    elif fault == "network swallowed":
        proxy.black_hole()
        await asyncio.sleep(0.5)
        proxy.cut()
        proxy.resume()
    else:
        proxy.cut()


async def publish(app, waves, pace, unknown):
    """Publish each number until it is accepted. A key's next one waits for that."""
    for wave in range(waves):
        await pace.turn(wave)
        numbers = list(range(wave * KEYS, (wave + 1) * KEYS))
        while numbers:
            answers = await results_of(app.publish_many(NAME, numbers, key_of=lambda number: str(number % KEYS)))
            failed = {n: one for n, one in zip(numbers, answers, strict=True) if isinstance(one, PublishError)}
            unknown.update(number for number, error in failed.items() if isinstance(error, OutcomeUnknown))
            numbers = list(failed)
            await asyncio.sleep(0.03)


def judged(lines, published, harmed, unknown):
    """Each group has every number, the ordered one in order, and each duplicate has a cause."""
    runs, causes = defaultdict(list), Counter()
    handled = [(float(words[2]), words[0], int(words[1]), process) for process, words in lines if len(words) == 3]
    for _, group, number, process in sorted(handled):
        runs[group, number].append(process)
    wrong = set(runs) ^ {(group, number) for group in GROUPS for number in range(published)}
    assert not wrong, f"{len(wrong)} lost or never published, for example {sorted(wrong)[:5]}"
    for key in range(KEYS):
        numbers = [number for group, number in runs if group == "ordered" and number % KEYS == key]
        assert numbers == sorted(numbers), f"key {key} is out of order"
    for (group, number), processes in runs.items():
        reasons = (
            ["published again"] * len(processes)
            if number in unknown
            else list(filter(None, map(harmed.get, processes)))
        )
        assert len(reasons) >= len(processes) - 1, f"{number} was repeated in {group} without a cause: {processes}"
        causes.update(reasons[: len(processes) - 1])
    repeats = {"duplicates": causes.total(), "duplicates_by_cause": dict(causes)}
    return {"published": published, "handled": len(runs) // len(GROUPS), "lost": 0, **repeats}
