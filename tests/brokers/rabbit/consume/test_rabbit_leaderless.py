"""A retry queue that never elects a leader, as when a node is killed while it creates one."""

import asyncio
import re
import shlex
import time
from itertools import count

import pytest

from streamfw import App, Message, Retry, subscriber
from streamfw_rabbit import RabbitBroker
from streamfw_rabbit.consume import retry_publisher
from tests.helpers import eventually, worked_off
from tests.services._rabbit_control import term

QUEUE = "orders.shop.retry.1000"
# Replaces the queue's member by an empty one, which waits for a first election that nobody calls.
BREAK = """
    Id = {Name, _} = amqqueue:get_pid(Queue),
    {ok, Config} = ra_log:read_config(ra_env:server_data_dir(quorum_queues, ra_directory:uid_of(quorum_queues, Name))),
    ok = ra:force_delete_server(quorum_queues, Id),
    Uid = ra:new_uid(<<"empty">>),
    ok = ra:start_server(quorum_queues, Config#{uid => Uid, log_init_args => #{uid => Uid}})
"""


@pytest.mark.parametrize("found_by", ["a retry", pytest.param("the keeper", marks=pytest.mark.long)])
async def test_retries_wait_in_the_process_until_the_queue_is_deleted(rabbit, caplog, monkeypatch, found_by):
    monkeypatch.setattr(retry_publisher, "_COOLDOWN_SECONDS", 0.5, raising=False)
    came_from_server = {}
    numbers = count()
    pauses = {}
    failed_at = {}
    waited = {}

    @subscriber("orders", attempts=2)
    async def ship(number: int, message: Message) -> None:
        if message.attempt == 1:
            failed_at[number] = time.monotonic()
            raise Retry(pauses.get(number, 1))
        waited[number] = time.monotonic() - failed_at[number]
        came_from_server[number] = message.was_retried

    def running():
        return App(ship, name="shop", broker=RabbitBroker(rabbit.url, publish_timeout=5)).running()

    async def on_queue(code):
        find = f"{{ok, Queue}} = rabbit_amqqueue:lookup(rabbit_misc:r({term(rabbit.vhost)}, queue, {term(QUEUE)})),"
        await asyncio.to_thread(rabbit.evaluate, find + " ".join(code.split()))

    async def server_stores_a_retry(pause=1):
        number = next(numbers)
        pauses[number] = pause
        await app.publish("orders", number)
        await eventually(lambda: number in came_from_server)
        assert waited[number] >= pause
        return came_from_server[number]

    async with running() as app:
        await eventually(server_stores_a_retry)
    await on_queue(BREAK)
    came_from_server.clear()

    async with running() as app:
        if found_by == "the keeper":
            await eventually(lambda: f"queue {QUEUE!r} does not answer" in caplog.text, 90)
            assert not await server_stores_a_retry(3), "no pause has begun in the broken queue"
        await app.publish_many("orders", [next(numbers) for _ in range(30)])
        await worked_off(lambda: 30 - len(came_from_server))
        assert not await server_stores_a_retry()
        assert not await server_stores_a_retry(3), "its last second would be in the broken queue"
        assert await server_stores_a_retry(2)
        assert app.health().ok
        assert f"if the queue {QUEUE!r} stays without a leader, delete it" in caplog.text

        remedy = re.search("`(rabbitmqctl .*)`", caplog.text)[1]
        await asyncio.to_thread(rabbit._node().run_tool, *shlex.split(remedy))
        await eventually(lambda: server_stores_a_retry(3))
        await eventually(server_stores_a_retry)
