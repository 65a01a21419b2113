"""No request has more arguments than ElastiCache Serverless allows."""

import asyncio
import random

import pytest

from streamfw import App, Batch, DeadLetter, Retry
from streamfw.broker import Subscription
from streamfw.contracts.administration import Removal
from streamfw.contracts.supervisor import Supervisor
from streamfw.message import Headers
from streamfw.outcome import ACK, RELEASE
from streamfw.testing.conformance._kit import bodies, ids, numbered, outgoing
from streamfw_redis.client import Script
from streamfw_redis.consume.standby import StandbySources
from tests.helpers import eventually

from .kit import broker_of, member
from .provider import provider_of

MANY = 4100


@pytest.fixture
async def provider(own_redis):
    async with provider_of(own_redis) as provider:
        yield provider
    assert provider.refused == []


def fill(client, count):
    client.eval("for i = 0, ARGV[1] - 1 do redis.call('XADD', 'orders', '*', 'body', i, 'id', i) end", 0, count)


@pytest.mark.sampled
@pytest.mark.parametrize("count", [3950, 3960, 3961, 3999, 20_000])
async def test_a_script_gets_any_number_of_arguments_unchanged(provider, client, count):
    client.config_set("proto-max-bulk-len", "1mb")
    chance = random.Random(count)
    values = [chance.randbytes(chance.randrange(200)) for _ in range(count - 3)]
    async with broker_of(provider).connect() as connection:
        answer = await connection._client.run(Script("return ARGV"), (), *values, -7, "é", b"")
    assert answer == [*values, b"-7", "é".encode(), b""]


@pytest.mark.parametrize("names", [1, 1000])
async def test_many_messages_are_published(provider, client, names):
    messages = [outgoing(f"orders-{int(body) % names}", body, kept=True) for body in numbered(1000)]
    async with broker_of(provider).connect() as connection:
        assert await connection.publish(messages) == [None] * 1000
    assert [fields[b"body"] for _, fields in client.xrange("orders-0")] == numbered(1000)[::names]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("outcome", "left"),
    [(ACK, (0, 0, 0)), (RELEASE, (MANY, 0, 0)), (Retry(3600), (0, MANY, 0)), (DeadLetter("no"), (0, 0, MANY))],
    ids=["ack", "release", "retry", "dead"],
)
async def test_many_messages_are_settled(provider, client, outcome, left):
    fill(client, MANY)
    async with member(provider, workers=MANY, dead_letter="orders.dead") as worker:
        assert await worker.settle(await worker.take(MANY), outcome) == []
        await worker.close()
        queue = (await worker.connection.queues())[0]
    assert (queue.waiting, queue.delayed, client.xlen("orders.dead")) == left


async def test_many_messages_are_renewed_and_kept_over_a_reopening(provider, client):
    fill(client, MANY)
    async with member(provider, workers=MANY) as worker:
        taken = await worker.take(MANY)
        await worker.source.reopen()
        assert len(await worker.source.reader.table.renew(taken)) == MANY


async def test_an_operator_retries_and_purges_many_messages(provider, client):
    fill(client, MANY)
    async with member(provider, workers=MANY) as worker:
        taken = await worker.take(MANY)
        await worker.settle(taken, Retry(3600))
        await worker.close()
        assert await worker.connection.retry_now(Subscription("orders"), ids(taken)) == MANY
        async for _ in worker.connection.remove(Subscription("orders"), Removal()):
            pass
        assert [(queue.waiting, queue.delayed) for queue in await worker.connection.queues()] == [(0, 0)]


@pytest.mark.long
async def test_a_message_with_many_headers_is_retried_and_requeued(provider, client):
    headers = {f"header-{number}": "value" for number in range(MANY)}
    async with member(provider, dead_letter="orders.dead") as worker:
        await worker.send("orders", b"ours", headers=Headers(headers))
        client.xadd("orders", {"body": "foreign", **headers})
        for outcome in (Retry(0), DeadLetter("no")):
            assert await worker.settle(await worker.take(2), outcome) == []
        assert await (await worker.connection.dead_letters("orders.dead")).requeue() == 2
        assert [dict(message.headers) for message in await worker.take(2)] == [headers, headers]


@pytest.mark.sampled
@pytest.mark.parametrize(("size", "ordered_by"), [(500, None), (1000, "key")])
async def test_a_large_batch_fails_once(provider, client, size, ordered_by):
    fill(client, 3000)
    app = App(name="default", broker=broker_of(provider))
    tried = set()
    handled = set()

    @app.subscriber("orders", batch=Batch(size), ordered_by=ordered_by)
    async def handle(numbers: list[int]):
        if not tried.issuperset(numbers):
            tried.update(numbers)
            return Retry(0.01)
        return handled.update(numbers)

    async with app.running():
        await eventually(lambda: len(handled) == 3000 or provider.refused)
    assert len(handled) == 3000


@pytest.mark.long
async def test_each_of_many_idle_sources_is_woken(provider):
    names = [f"orders-{number}" for number in range(700)]
    async with broker_of(provider, poll=600).connect() as connection:
        sources = await asyncio.gather(*[connection.open(Subscription(name)) for name in names])
        fetches = asyncio.gather(*[source.fetch(1, 1000) for source in sources])
        waiting = connection._watcher._positions, connection._standby._positions
        await eventually(lambda: sum(map(len, waiting)) == len(names) or provider.refused)
        await connection.publish([outgoing(name, b"new") for name in names])
        assert [bodies(fetched) for fetched in await fetches] == [[b"new"]] * len(names)


async def test_one_look_covers_many_streams(provider, client):
    client.xadd(b"%d" % (MANY - 1), {"body": "new"})
    tasks = Supervisor()
    called = asyncio.Event()
    async with broker_of(provider).connect() as connection:
        StandbySources(connection._client, tasks).add(called.set, dict.fromkeys(numbered(MANY), (0, 0)))
        await eventually(called.is_set)
        await tasks.close()
