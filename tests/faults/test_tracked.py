"""Tracked messages survive their publisher and a consumer that ends without settling."""

import asyncio
import random
from collections import Counter
from pathlib import Path

import pytest

from streamfw import App, subscriber
from streamfw.contracts.store.tracked import TrackedStore
from streamfw.outbox import Tracked
from streamfw_postgres import PostgresBroker, migrate
from tests.faults.processes import Processes
from tests.faults.tracked_member import AGAIN, NAME
from tests.helpers import eventually, worked_off
from tests.services.postgres import Postgres
from tests.services.rabbit import Rabbit

pytestmark = pytest.mark.xdist_group("more-faults")


@pytest.mark.postgres
@pytest.mark.rabbit
async def test_everything_that_was_published_is_handled(database: Postgres, rabbit: Rabbit, tmp_path: Path) -> None:
    """Publishers are killed at any moment: before a message is sent, or afterwards."""
    await migrate(PostgresBroker(database.dsn))
    handled: Counter[str] = Counter()
    tracked = Tracked("db", again=AGAIN)

    @subscriber(NAME, workers=20, middleware=[tracked])
    async def handle(order: str) -> None:
        handled[order] += 1

    brokers = {"default": rabbit.url, "db": database.dsn}
    app = App(handle, name="default", brokers=brokers)
    members = Processes(tmp_path, "tracked_member", lambda log: [database.dsn, rabbit.url, str(log)], "publisher")
    chance = random.Random(3)
    async with app.running():
        try:
            for _ in range(4):
                name = await members.start()
                await members.until_begun(name)
                await eventually(lambda name=name: (tmp_path / f"{name}.log").read_text().count("\n") > 25)
                await asyncio.sleep(chance.uniform(0.0, 0.3))
                members.check()
                await members.kill(name)
        finally:
            await members.abandon()
        published = {line for path in tmp_path.glob("*.log") for line in path.read_text().split("\n")[:-1]}
        assert len(published) > 100

        # Some were not sent any more. The consumer's app publishes nothing, so another publisher finds them.
        finisher = App(brokers=brokers, publish_middleware=[Tracked("db", [NAME], again=AGAIN)])
        async with finisher.running():

            async def left() -> int:
                return (await TrackedStore.of(app.connection("db")).tracked().waiting())[0]

            await worked_off(left)
        assert published - set(handled) == set()
