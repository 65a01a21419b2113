"""An `Ack` in an exception group undoes the handler's writes, so it must not acknowledge the message."""

import asyncio

import pytest

from streamfw import Ack, App, Message, subscriber
from streamfw.message import ERROR
from tests.helpers import eventually


@pytest.mark.parametrize("transactional", [True, False])
async def test_the_message_fails_with_the_remedy(tmp_path, transactional):
    reasons = []

    async def finish() -> None:
        raise Ack

    async def keep(letter: Message) -> None:
        reasons.append(letter.headers[ERROR])

    @subscriber("orders", transactional=transactional, attempts=1, on_dead_letter=keep)
    async def book(order: int) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(finish())

    async with App(book, name="shop", broker=f"sqlite:///{tmp_path}/shop.db").running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: reasons)
    assert "return from the task" in reasons[0]
