"""Moving messages between queues of one database happens exactly once, whenever the process dies."""

import os
import random
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from streamfw import App
from streamfw_postgres import PostgresBroker
from tests.helpers import worked_off
from tests.services.postgres import Postgres

pytestmark = pytest.mark.xdist_group("more-faults")

ROOT = Path(__file__).parents[2]
PORTION, KILLS = 200, 4


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.repetition  # test_chores.py moves messages under kills too
@pytest.mark.cases("repetition", form="rowlock")  # another form of the same
@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_a_message_moves_exactly_once(database: Postgres, form: str) -> None:
    sql = await database.connect()
    left = (
        "select count(*) from streamfw.message m join streamfw.consumer c on c.id = m.consumer where c.queue = 'from'"
    )
    moved = (
        "select convert_from(m.body, 'UTF8')::int as number from streamfw.message m "
        "join streamfw.consumer c on c.id = m.consumer where c.queue = 'to'"
    )
    chance = random.Random(form)
    command = [sys.executable, "-m", "tests.faults.postgres_mover", database.dsn, form]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    try:
        async with App(broker=PostgresBroker(database.dsn, auto_migrate=True)).running() as app:
            await app.publish("to", -1)  # creates the queue
            for turn in range(KILLS + 1):
                await app.publish_many("from", range(turn * PORTION, (turn + 1) * PORTION))
                stop_at = await sql.fetchval(left) - chance.randint(1, 20) if turn < KILLS else 0
                with subprocess.Popen(command, env=environment, cwd=ROOT) as process:
                    try:
                        await worked_off(partial(sql.fetchval, f"select ({left}) - {stop_at}"), "messages move")
                    finally:
                        process.kill()
        numbers = sorted(row["number"] for row in await sql.fetch(moved))
    finally:
        await sql.close()
    assert numbers == [-1, *range((KILLS + 1) * PORTION)]
