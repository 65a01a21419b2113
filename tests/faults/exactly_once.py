"""Kills two services while an effect in one database leads to an effect in another one; see `tests.faults.shop`."""

import asyncio
import os
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from uuid import uuid4

from streamfw import App
from streamfw.administration import Administration
from streamfw_postgres import PostgresBroker, migrate
from tests.faults.plan import fault_plan
from tests.faults.shop import is_undeliverable
from tests.helpers import worked_off
from tests.services.postgres import Postgres

__all__ = ["Effects", "exactly_once_run"]

ROOT = Path(__file__).parents[2]
QUIET = 3.0  # seconds at the end, for an effect that might still come twice


@dataclass(frozen=True, slots=True)
class Effects:
    """What happened: how often each order was sold, shipped and refunded, the dead letters, and the kills."""

    published: int
    sold: Counter[int]
    shipped: Counter[int]
    refunded: Counter[int]
    letters: set[int]
    kills: dict[str, int]

    @property
    def wrong(self) -> str:
        """What is wrong, or nothing."""
        orders = set(range(self.published))
        failing = set(filter(is_undeliverable, orders))
        for what, counts, wanted in (
            ("sold", self.sold, orders),
            ("shipped", self.shipped, orders - failing),
            ("refunded", self.refunded, failing),
            ("listed as dead letters", Counter(self.letters), failing),
        ):
            if extra := sorted(set(counts) - wanted):
                return f"{len(extra)} orders were {what} by mistake, for example {extra[:3]}"
            if lost := sorted(wanted - set(counts)):
                return f"{len(lost)} orders were not {what}, for example {lost[:3]}"
            if twice := sorted(number for number, times in counts.items() if times > 1):
                return f"{len(twice)} orders were {what} more than once, for example {twice[:3]}"
        return ""


async def exactly_once_run(
    selling: Postgres, shipping: Postgres, events: str, directory: Path, *, seed: int, messages: int, kills: int
) -> Effects:
    """Sell and ship `messages` orders, and kill both services `kills` times together. The tables are new.

    With an even seed, the seller has joined sessions. With an odd one, the shipper has them.
    """
    topic = f"sold-{uuid4().hex[:8]}"
    for one, table in ((selling, "sold"), (shipping, "shipped"), (shipping, "refunded")):
        await migrate(PostgresBroker(one.dsn))
        await _execute(one, f"drop table if exists {table}; create table {table} (number int)")
    chance = random.Random(seed)
    seller = ["plain" if seed % 2 else "joined", selling.dsn, events, topic]
    shipper = ["joined" if seed % 2 else "plain", shipping.dsn, events, topic]
    services = _Services(directory / "log", seller, shipper)
    async with AsyncExitStack() as stack:
        app = await stack.enter_async_context(App(broker=selling.dsn).running())
        done = {}
        ended = "(table shipped union table refunded) as ended"
        for role, one, table in (("seller", selling, "sold"), ("shipper", shipping, ended)):
            connection = await one.connect()
            stack.push_async_callback(connection.close)
            done[role] = partial(connection.fetchval, f"select count(distinct number) from {table}")

        async def missing(role: str, wanted: int) -> int:
            services.check()
            return wanted - await done[role]()

        stack.enter_context(services.running())
        for turn, role in enumerate(fault_plan({"seller": 1, "shipper": 1}, kills, chance)):
            # Each kill has its own portion of orders, and waits until its victim works.
            before = await done[role]()
            await app.publish_many("orders", range(messages * turn // kills, messages * (turn + 1) // kills))
            await worked_off(partial(missing, role, before + 1), f"the {role} works, see {services.log}")
            await asyncio.sleep(chance.uniform(0.0, 0.05))
            services.kill(role)
        await worked_off(partial(missing, "shipper", messages), f"all is shipped, see {services.log}")
        operator = await stack.enter_async_context(App(broker=events).running())
        stored = await Administration.of(operator.connection()).dead_letters(f"{topic}.dead")
        letters: set[int] = set()

        async def unlisted() -> int:
            letters.update(int(letter.body) for letter in await stored.list(10 * messages))
            return sum(map(is_undeliverable, set(range(messages)) - letters))

        await worked_off(unlisted, f"all letters are listed, see {services.log}")
        await asyncio.sleep(QUIET)
    sold = await _numbers(selling, "sold")
    shipped = await _numbers(shipping, "shipped")
    return Effects(messages, sold, shipped, await _numbers(shipping, "refunded"), letters, services.kills)


class _Services:
    def __init__(self, log: Path, seller: list[str], shipper: list[str]) -> None:
        self.log, self.kills = log, {"seller": 0, "shipper": 0}
        self._arguments = {"seller": seller, "shipper": shipper}
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    @contextmanager
    def running(self) -> Iterator[None]:
        for role in self._arguments:
            self._start(role)
        try:
            yield
        finally:
            for process in self._running.values():
                process.kill()
                process.wait()

    def _start(self, role: str) -> None:
        command = [sys.executable, "-m", "tests.faults.shop", role, *self._arguments[role]]
        with self.log.open("ab") as output:
            self._running[role] = subprocess.Popen(command, cwd=ROOT, env=os.environ, stdout=output, stderr=output)

    def check(self) -> None:
        for role, process in self._running.items():
            assert process.poll() is None, f"the {role} has ended by itself\n{self.log.read_text()[-3000:]}"

    def kill(self, role: str) -> None:
        """Kill a service, and start it again."""
        self.check()
        process = self._running[role]
        process.kill()
        process.wait()
        self.kills[role] += 1
        self._start(role)


async def _execute(database: Postgres, sql: str) -> None:
    connection = await database.connect()
    try:
        await connection.execute(sql)
    finally:
        await connection.close()


async def _numbers(database: Postgres, table: str) -> Counter[int]:
    connection = await database.connect()
    try:
        return Counter(row["number"] for row in await connection.fetch(f"select number from {table}"))
    finally:
        await connection.close()
