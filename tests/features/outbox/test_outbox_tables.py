"""What each database keeps for relays and for `Tracked`."""

from unittest.mock import AsyncMock

import pytest

from streamfw import App
from streamfw.contracts.store.relays import RelayStore
from streamfw.contracts.store.tracked import TrackedStore
from streamfw.errors import BrokerRefused
from streamfw.message import Headers
from tests.features.outbox.rig import COMMON, SHOP, outgoing, queue
from tests.local_brokers import on_databases

HEADERS = Headers({"tenant": "acme"})


def contents(messages):
    return [(one.message_id, one.key, one.body, one.headers.pairs) for one in messages]


@on_databases
async def test_addresses_and_held_rows(local_url):
    async with App(broker=local_url).running() as app:
        relays = RelayStore.of(app.connection()).relays()
        addresses = relays.addresses()
        await relays.announce(COMMON, SHOP, 600)
        await addresses.note(COMMON, "web", "kafka://a,b")
        assert sorted(await addresses.used(COMMON)) == [("shop", "kafka://a", True), ("web", "kafka://a,b", False)]

        messages = [outgoing(text, headers=HEADERS, stored=True) for text in ("ak1", "a-2", "aj3")]
        await app.connection().publish(messages)
        assert await relays.move("a", f"{queue(SHOP)}.held") == 3
        held = relays.held()
        ids = [row_id for row_id, _, _ in await held.listed([queue(SHOP)])]
        rows = await held.read(ids)
        assert contents(map(rows.get, ids)) == contents(messages)
        await held.remove(ids[:1])
        await held.remove_read({ids[1]: rows[ids[1]]})
        assert list(await held.read(ids)) == ids[2:]


@on_databases
async def test_tracked_messages_return_whole_and_the_oldest_first(local_url):
    async with App(broker=local_url).running() as app:
        tracked = TrackedStore.of(app.connection()).tracked()
        messages = [outgoing(text, headers=HEADERS) for text in ("a-1", "aj2", "ak3")]
        for place, message in enumerate(messages, 1):
            await tracked.add("default", [message], -60 * place)
        await tracked.end(["aj2"])
        due = await tracked.due("default", 600, 10)
        assert contents(due) == contents(messages[::2])
        assert all(one.timestamp for one in due)


@pytest.mark.parametrize("local_url", ["postgres"], indirect=True)
async def test_text_that_postgres_cannot_hold_is_refused_before_any_statement(local_url):
    async with App(broker=local_url).running() as app:
        tracked = TrackedStore.of(app.connection()).tracked()
        for field, value in ("message_id", "\0"), ("key", "\0"), ("headers", Headers.of((("\ud800", b""),))):
            wrong = outgoing("ak2")
            setattr(wrong, field, value)
            with pytest.raises(BrokerRefused):
                await tracked.add_in(AsyncMock(), "default", [outgoing("ak1"), wrong], 1)
        await tracked.add("default", [outgoing("ak1")], 1)
        await tracked.acknowledge([("\0", "1"), ("ak1", "1")])
        assert (await tracked.waiting())[0] == 0
