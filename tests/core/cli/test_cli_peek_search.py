"""``streamfw peek`` pages and searches."""

import asyncio
import json

import pytest

from streamfw import App
from streamfw.contracts.administration import Administration
from tests.core.kept_broker import runner


@pytest.fixture
def peek(tmp_path):
    url = f"sqlite:///{tmp_path}/shop.db"

    async def publish():
        async with App(name="shop", broker=url).running() as app:
            await app.publish_many("orders", [f"item-{number:03}" for number in range(299)])
            await app.publish("orders", "Grüne Nadel", key="anna", message_id="the-id")

    def bodies(*options):
        code, said, complained = runner()("peek", "orders", "--broker", url, "--json", *options)
        assert code == 0
        return [record["body"] for record in json.loads(said)], complained

    asyncio.run(publish())
    return bodies


@pytest.mark.parametrize("options", [("--search", "GRÜNE"), ("--search", "the-i"), ("--key", "anna")])
def test_a_search_reads_the_whole_queue(peek, options):
    (body,), told = peek(*options)
    assert "Nadel" in body and "Found 1 in all 300 messages" in told


def test_skip_gives_the_next_page(peek):
    first_four, _ = peek("--search", "item-2", "--limit", "4")
    assert peek("--search", "item-2", "--limit", "2", "--skip", "2")[0] == first_four[2:] != []
    assert len(peek("--skip", "295")[0]) == 5


def test_an_incomplete_search_says_so(peek, monkeypatch):
    monkeypatch.setattr(Administration, "max_peeked", 150)
    bodies, told = peek("--key", "anna")
    assert not bodies and "Found 0 in the first 150 messages; more wait" in told
