"""Members of an ordered subscription on Postgres come, go, are killed and stand still; see `order_member`."""

import asyncio
import random
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from streamfw import App
from streamfw_postgres import PostgresBroker
from tests.faults.order_member import LEASE, QUEUE, Step
from tests.faults.pace import Pace
from tests.faults.processes import Processes
from tests.helpers import worked_off
from tests.services.postgres import Postgres

__all__ = ["Steps", "order_run"]

KEYS = 40


@dataclass(frozen=True, slots=True)
class Steps:
    """What was published and noted: the numbers of each key, in their order."""

    per_key: int
    noted: dict[str, list[int]]
    events: Counter[str]

    @property
    def wrong(self) -> str:
        """What is wrong, or nothing."""
        wanted = list(range(self.per_key))
        for key, numbers in self.noted.items():
            if numbers != wanted:
                at = next((n for n, number in enumerate(numbers) if number != n), len(numbers))
                return f"{key} has {len(numbers)} steps; from {at} on: {numbers[max(0, at - 2) : at + 5]}"
        return "" if len(self.noted) == KEYS else f"{KEYS - len(self.noted)} keys have no steps"


async def order_run(database: Postgres, directory: Path, *, seed: int, per_key: int, events: int) -> Steps:
    """Handle `per_key` messages of each key, while `events` happen to the members. The tables are new."""
    connection = await database.connect()
    await connection.execute(
        "drop table if exists step; create table step (at bigint generated always as identity, key text, number int)"
    )
    chance, happened = random.Random(seed), Counter[str]()
    pace = Pace(per_key, events)
    members = Processes(directory, "order_member", lambda log: [database.dsn, str(log)], "member")
    try:
        async with App(broker=PostgresBroker(database.dsn, auto_migrate=True)).running() as app:
            publishing = asyncio.create_task(_publish(app, per_key, events, pace))
            for _ in range(3):
                await members.start()
            for _ in range(events):
                await asyncio.sleep(chance.uniform(0.2, 0.8))
                members.check()
                happened[await _event(members, chance)] += 1
                pace.fault_is_over()
            await publishing
        await worked_off(lambda: connection.fetchval("select $1 - count(*) from step", KEYS * per_key))
        await members.end()
        rows = await connection.fetch("select key, array_agg(number order by at) from step group by key")
    finally:
        await members.abandon()
        await connection.close()
    return Steps(per_key, dict(map(tuple, rows)), happened)


async def _publish(app: App, per_key: int, events: int, pace: Pace) -> None:
    """Publish for about as long as the events take."""
    for number in range(per_key):
        await pace.turn(number)
        steps = [Step(f"key-{n}", number) for n in range(KEYS)]
        await app.publish_many(QUEUE, steps, key_of=lambda step: step.key)
        await asyncio.sleep(0.4 * events / per_key)


async def _event(members: Processes, chance: random.Random) -> str:
    names = members.names
    what = chance.choice(("killed", "killed", "left", "came", "stood still")) if 1 < len(names) < 5 else "came"
    if len(names) >= 5:
        what = chance.choice(("killed", "left"))
    if what == "came":
        await members.start()
        return what
    name = chance.choice(names)
    await members.until_begun(name)
    if what == "killed":
        await members.kill(name)
    elif what == "left":
        members.leave(name)
    else:
        await members.stand_still(name, 1.5 * LEASE)
    return what
