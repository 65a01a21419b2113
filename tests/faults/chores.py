"""Kills processes with periodic work, and with work that moves from queue to queue; see `chores_member`."""

import asyncio
import random
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from streamfw import App
from streamfw_postgres import PostgresBroker, migrate
from tests.faults.chores_member import FIRST
from tests.faults.pace import Pace
from tests.faults.processes import Processes
from tests.helpers import eventually, worked_off
from tests.services.postgres import Postgres

__all__ = ["Chores", "chores_run"]

MEMBERS = 3
_MISSED = "select extract(epoch from max(at) - min(at))::int + 1 - count(distinct at) from strike"


@dataclass(frozen=True, slots=True)
class Chores:
    """How often each number was finished, and the seconds at which periodic work has run, in order."""

    published: int
    finished: Counter[int]
    strikes: list[int]
    kills: int

    @property
    def wrong(self) -> str:
        """What is wrong, or nothing."""
        if lost := sorted(set(range(self.published)) - set(self.finished)):
            return f"{len(lost)} numbers were not finished, for example {lost[:3]}"
        if twice := [number for number, times in self.finished.items() if times > 1]:
            return f"{len(twice)} numbers were finished more than once, for example {sorted(twice)[:3]}"
        missing = sorted(set(range(self.strikes[0], self.strikes[-1] + 1)) - set(self.strikes))
        if missing or len(set(self.strikes)) < len(self.strikes):
            return f"{len(self.strikes)} seconds, of which {len(set(self.strikes))} differ; missing are {missing[:5]}"
        return ""


async def chores_run(database: Postgres, directory: Path, *, seed: int, messages: int, kills: int) -> Chores:
    """Finish `messages` chores, and kill processes `kills` times. The tables are new."""
    await migrate(PostgresBroker(database.dsn))
    connection = await database.connect()
    await connection.execute("drop table if exists strike, chore")
    await connection.execute("create table strike (at timestamptz); create table chore (number int)")
    chance = random.Random(seed)
    members = Processes(directory, "chores_member", lambda log: [database.dsn, str(log)], "member")
    pace = Pace(messages, kills)
    try:
        async with App(broker=PostgresBroker(database.dsn)).running() as app:
            for _ in range(MEMBERS):
                await members.start()
            pause = 0.7 * kills / max(1, messages // 100)
            publishing = asyncio.create_task(_publish(app, messages, pause, pace))
            for _ in range(kills):
                await asyncio.sleep(chance.uniform(0.2, 1.0))
                name = chance.choice(members.names)
                await members.until_begun(name)
                await members.kill(name)
                await members.start()
                pace.fault_is_over()
            await publishing
        await worked_off(lambda: connection.fetchval("select $1 - count(*) from chore", messages))
        await eventually(lambda: connection.fetchval("select count(*) >= 3 from strike"))
        await asyncio.sleep(2 + 0.5)  # for what might still come twice
        await worked_off(lambda: connection.fetchval(_MISSED))
        await members.end()
        finished = Counter(row[0] for row in await connection.fetch("select number from chore"))
        strikes = await connection.fetch("select extract(epoch from at)::bigint from strike order by 1")
    finally:
        await members.abandon()
        await connection.close()
    return Chores(messages, finished, [row[0] for row in strikes], kills)


async def _publish(app: App, messages: int, pause: float, pace: Pace) -> None:
    for first in range(0, messages, 100):
        await pace.turn(first)
        await app.publish_many(FIRST, range(first, min(first + 100, messages)))
        await asyncio.sleep(pause)
