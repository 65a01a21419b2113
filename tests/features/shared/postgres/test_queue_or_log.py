"""A group that changes between a log table and a queue is refused, and the steps of the refusal keep every message."""

import asyncio
import re
import shlex
import sys
from types import SimpleNamespace

import pytest

from streamfw import App, Shared, subscriber
from streamfw.errors import BrokerRefused
from streamfw_postgres import Log
from tests.features.commands.cli_kit import commands_on
from tests.helpers import eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("migrated")]

SOURCES = {"log": Shared(Log("events")), "queue": "events"}


class Shop:
    def __init__(self, database, tmp_path, monkeypatch):
        self.dsn = database.dsn
        self.handled = []
        self._run = commands_on(database.dsn, tmp_path, monkeypatch, columns=2000)
        self._module = SimpleNamespace()
        monkeypatch.setitem(sys.modules, "changed_shop", self._module)

    def app(self, kind, name="shop"):
        @subscriber(SOURCES[kind])
        async def handle(event: int) -> None:
            self.handled.append(event)

        return App(handle, name=name, broker=self.dsn)

    async def command(self, *words):
        return await asyncio.to_thread(self._run, *words)

    async def publish(self, event, **options):
        async with App(broker=self.dsn).running() as app:
            await app.publish("events", event, **options)

    async def handle(self, kind, events):
        async with self.app(kind).running():
            await eventually(lambda: sorted(self.handled) == events)

    async def refusal(self, kind):
        """Return the refusal of the start, which ``check --connect`` must also find."""
        with pytest.raises(BrokerRefused) as refusal:
            async with self.app(kind).running():
                pass
        self._module.app = self.app(kind)
        code, _, error = await self.command("check", "changed_shop:app", "--connect")
        assert (code, str(refusal.value).partition("`")[0] in error) == (1, True), error
        return str(refusal.value)

    async def forget_as_told(self, refusal):
        words = shlex.split(re.search("`streamfw (forget .*?)`", refusal)[1])[:4]
        code, output, error = await self.command(*words, "--yes")
        assert code == 0, error
        return output


@pytest.fixture
def shop(database, tmp_path, monkeypatch):
    return Shop(database, tmp_path, monkeypatch)


@pytest.mark.sampled
@pytest.mark.parametrize("has_other_group", [False, True])
@pytest.mark.parametrize(("old", "new"), [("log", "queue"), ("queue", "log")])
async def test_the_steps_of_the_refusal_keep_every_message(shop, database, old, new, has_other_group):
    await shop.app(old).create_groups()
    if has_other_group:
        await shop.app(old, name="other").create_groups()
    await shop.publish(1)
    await shop.publish(2, delay=0.1)
    sql = await database.connect()
    await sql.execute("begin; select streamfw.publish('events', '3')")
    refusal = await shop.refusal(new)
    await sql.execute("commit")
    await sql.close()

    await shop.handle(old, [1, 2, 3])
    assert "0 messages deleted" in await shop.forget_as_told(refusal)
    async with shop.app(new).running():
        await shop.publish(4)
        await eventually(lambda: 4 in shop.handled)
    assert sorted(shop.handled) == [1, 2, 3, 4]


@pytest.mark.sampled
@pytest.mark.parametrize("keeps_them", [True, False])
async def test_a_queue_is_refused_while_a_log_keeps_messages_for_its_forgotten_group(shop, keeps_them):
    await shop.app("log").create_groups()
    await shop.forget_as_told(first_refusal := await shop.refusal("queue"))
    await shop.publish(1)
    refusal = await shop.refusal("queue")
    assert "since group 'shop' was forgotten (1)" in refusal
    if keeps_them:
        await shop.handle("log", [1])
    await shop.forget_as_told(first_refusal if keeps_them else refusal)
    async with shop.app("queue").running():
        await shop.publish(2)
        await eventually(lambda: 2 in shop.handled)
    assert shop.handled == [1] * keeps_them + [2]
