"""The rows that wait for a group: those from before its start, and those that it should have claimed."""

import pytest

from streamfw.broker import Subscription
from streamfw_postgres import Queue
from tests.brokers.postgres.postgres_kit import fetch, kit
from tests.helpers import eventually

pytestmark = pytest.mark.usefixtures("migrated")


async def test_each_first_group_gets_the_earlier_messages_however_it_names_its_queue(database):
    async with kit(database) as on:
        await on.publish("q", b"1")
        sources = {"a": None, "b": Queue("q"), "c": Queue("q", form="rowlock")}
        await on.connection.expect([Subscription("q", group, source=source) for group, source in sources.items()])
        assert await on.sql.fetchval("select count(distinct consumer) from streamfw.message") == 3


@pytest.mark.parametrize("form", ["lease", "advisory"])
async def test_due_messages_are_neither_delayed_nor_claimed_by_another_process(database, form):
    async with kit(database, form=form) as on, kit(database, form=form) as other:
        source = await on.open("q")
        await on.publish("q", b"claimed", b"due")
        await on.publish("q", b"delayed", delay=3600)
        await fetch(await other.open("q"), 1)
        await eventually(source.due_messages)
        due = await on.sql.fetchval("select id from streamfw.message where body = 'due'")
        assert [row.id for row in await source.due_messages()] == [due]
