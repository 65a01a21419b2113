"""``streamfw dlq`` holds only a page of letters at a time, on every broker."""

import asyncio
import json
import tracemalloc
from uuid import uuid4

import pytest

from streamfw.broker import Subscription
from streamfw.config.brokers import make_broker
from streamfw.contracts.administration import Administration
from streamfw.message import NO_HEADERS, Outgoing, dead_letter_headers

from .cli_kit import commands_on
from .test_cli_queues import OPTIONS, sqlite  # noqa: F401, a fixture

pytestmark = pytest.mark.slow

PAGE = 4
PAGE_SIZES = [
    "streamfw.brokerkit.sql.administration.LETTERS_PER_PAGE",
    "streamfw_kafka.admin.dead_letters.LETTERS_PER_PAGE",
    "streamfw_postgres.admin.dead_letters.LETTERS_PER_PAGE",
    "streamfw_rabbit.admin.dead_letters.LETTERS_PER_PAGE",
    "streamfw_redis.admin.dead_letters.LETTERS_PER_PAGE",
]
FIXTURES = {"postgres": "database", "redis": "own_redis", "nats": "own_nats"}


@pytest.fixture
def url(kind, request):
    server = request.getfixturevalue(FIXTURES.get(kind, kind))
    return (server.dsn if kind == "postgres" else server.url) + OPTIONS.get(kind, "")


async def store_letters(url, name, bodies, readers=()):
    """Store a letter of the group shop for each id and body. `readers`: groups that get a copy of each."""
    headers = dead_letter_headers(NO_HEADERS, "ValueError: no", "ValueError", name, "shop", 1)
    async with make_broker("default", url).connect() as connection:
        subscriptions = [Subscription(f"{name}.dead", group) for group in readers]
        for subscription in [Subscription(name, "shop", dead_letter=f"{name}.dead"), *subscriptions]:
            await (await connection.open(subscription)).close()
        letters = [Outgoing(name=f"{name}.dead", body=body, message_id=id, headers=headers) for id, body in bodies]
        assert not any(await connection.publish(letters))


async def pages_and_list(url, name):
    async with make_broker("default", url).connect() as connection:
        letters = await Administration.of(connection).dead_letters(f"{name}.dead")
        pages = [[letter.message_id for letter in page] async for page in letters._pages()]
        return pages, [letter.message_id for letter in await letters.list(1000)]


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql", "kafka", "rabbit", "redis", "nats"])
def test_the_commands_see_the_letters_of_all_pages(kind, url, tmp_path, monkeypatch):
    for size in PAGE_SIZES:
        monkeypatch.setattr(size, PAGE)
    count, page = (105, 100) if kind == "nats" else (15, PAGE)
    name = f"orders-{uuid4().hex[:8]}"
    bodies = [(f"m{number}", b"tea" if number % 3 == 0 else b"milk") for number in range(count)]
    readers = ("audit", "mail") if kind in ("sqlite", "postgres", "mysql") else ()
    asyncio.run(store_letters(url, name, [*bodies, ("m0", b"milk"), ("m1", b"milk")], readers))

    pages, listed = asyncio.run(pages_and_list(url, name))
    paged = [id for ids in pages for id in ids]
    assert max(map(len, pages)) <= page
    assert len(listed) == count + 2
    assert sorted(paged) == sorted(listed) if kind == "kafka" else paged == listed

    run = commands_on(url, tmp_path, monkeypatch, columns=300)
    teas = [id for id, body in bodies if body == b"tea"]
    found = json.loads(run("dlq", "list", f"{name}.dead", "--search", "tea", "--group", "shop", "--json")[1])
    assert sorted(letter["id"] for letter in found) == sorted(teas)
    code, out, error = run("dlq", "requeue", f"{name}.dead", "--search", "tea")
    assert (code, out) == (1, f"{len(teas) - 1} retried.\n")
    assert "1 left" in error and "m0" in error
    assert run("dlq", "purge", f"{name}.dead", "--id", "m1")[:2] == (0, "2 deleted.\n")
    left = count - len(teas) + 1
    assert run("dlq", "purge", f"{name}.dead", "--all", "--group", "shop", "--yes")[:2] == (0, f"{left} deleted.\n")


@pytest.mark.long
@pytest.mark.parametrize("kind", ["sqlite"])
def test_no_command_holds_all_bodies(url, tmp_path, monkeypatch):
    count, size = 4000, 10_000
    asyncio.run(store_letters(url, "orders", [(f"m{number}", b"x" * size) for number in range(count)]))
    run = commands_on(url, tmp_path, monkeypatch, columns=300)
    for command, said in [
        (["list", "--search", "tea"], "No dead letter matches"),
        (["requeue", "--search", "m3999"], "1 retried"),
        (["requeue", "--id", "m3998", "--group", "shop"], "1 retried"),
        (["purge", "--all", "--yes"], "3998 deleted"),
    ]:
        tracemalloc.start()
        try:
            out = run("dlq", command[0], "orders.dead", *command[1:])[1]
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert said in out
        assert peak < count * size / 2, command
