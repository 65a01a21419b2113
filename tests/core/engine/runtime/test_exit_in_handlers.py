"""`sys.exit` anywhere in the user's code fails only its message."""

import asyncio
import sys
from dataclasses import dataclass
from typing import Annotated

import pytest
from fast_depends import Depends

from streamfw import App, Batch, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.message import ERROR_TYPE, Message
from tests.helpers import eventually


def exit_at_zero(number: int) -> None:
    if number == 0:
        sys.exit(0)


async def exiting_provider(message: Message) -> None:
    exit_at_zero(int(message.body))


async def exiting_middleware(message, call_next):
    exit_at_zero(int(message.body))
    return await call_next(message)


async def in_task(message, call_next):
    return await asyncio.create_task(call_next(message))


@dataclass
class Validated:
    number: int

    def __post_init__(self) -> None:
        exit_at_zero(self.number)


def handler_of(form: str, handled: list[int]):
    """Return a handler and its options. Some part of them exits for the message 0."""

    def blocking(number: int) -> None:
        exit_at_zero(number)
        handled.append(number)

    async def awaiting(number: int) -> None:
        blocking(number)

    async def harmless(number: int) -> None:
        handled.append(number)

    def batch(numbers: list[int]) -> None:
        for number in numbers:
            blocking(number)

    async def provided(number: int, _: Annotated[None, Depends(exiting_provider)]) -> None:
        handled.append(number)

    def provided_in_thread(number: int, _: Annotated[None, Depends(exiting_provider)]) -> None:
        handled.append(number)

    async def failing(number: int) -> None:
        handled.append(1 // number)

    return {
        "rule": (failing, {"on_error": {ZeroDivisionError: lambda error: sys.exit(0)}}),
        "task of middleware": (blocking, {"middleware": [in_task, in_task]}),
        "task of batch middleware": (batch, {"batch": Batch(2), "middleware": [in_task]}),
        "def": (blocking, {}),
        "async": (awaiting, {}),
        "own task": (awaiting, {"task_per_message": True}),
        "batch": (batch, {"batch": Batch(2)}),
        "middleware": (harmless, {"middleware": [exiting_middleware]}),
        "provider": (provided, {}),
        "provider of def": (provided_in_thread, {}),
    }[form]


FORMS = ["def", "async", "own task", "batch", "middleware", "provider", "provider of def", "rule"]


@pytest.mark.parametrize("form", [*FORMS, "task of middleware", "task of batch middleware"])
async def test_only_its_message_fails(form: str) -> None:
    handled: list[int] = []
    errors: list[str] = []
    handler, options = handler_of(form, handled)

    @subscriber("numbers.dead", group="audit")
    async def audit(message: Message) -> None:
        errors.append(message.headers[ERROR_TYPE])

    app = App(subscriber("numbers", attempts=1, **options)(handler), audit, broker="memory://")
    async with app.running():
        await app.publish("numbers", 0)
        await eventually(lambda: errors)
        await app.publish("numbers", 1)
        await eventually(lambda: handled)
    assert (errors, handled) == (["SystemExit"], [1])


async def test_a_validator_that_exits_fails_one_message_of_its_batch() -> None:
    seen: list[int | str] = []

    @subscriber("numbers", attempts=1, batch=Batch(3))
    async def count(bodies: list[Validated]) -> None:
        seen.extend(body.number for body in bodies)

    @subscriber("numbers.dead", group="audit")
    async def audit(message: Message) -> None:
        seen.append(message.headers[ERROR_TYPE])

    async with App(count, audit, broker="memory://").running() as app:
        await app.publish_many("numbers", [{"number": number} for number in (1, 0, 2)])
        await eventually(lambda: len(seen) == 3)
    assert set(seen) == {1, 2, "SystemExit"}


def test_a_sync_app_outlives_the_exit_of_a_handlers_task() -> None:
    @subscriber("numbers", attempts=1)
    async def echo(number: int) -> int:
        await asyncio.gather(asyncio.to_thread(exit_at_zero, number))
        return number

    web = SyncApp(App(echo, broker="memory://"), subscribe=True)
    try:
        web.publish("numbers", 0)
        assert web.request("numbers", 1, int) == 1
    finally:
        web.close()


async def test_a_dead_letter_handler_that_exits_leaves_the_app_running() -> None:
    refunds: list[int] = []

    def refund(number: int) -> None:
        refunds.append(number)
        exit_at_zero(number)

    @subscriber("numbers", attempts=1, on_dead_letter=refund)
    async def fail(number: int) -> None:
        raise KeyError(number)

    app = App(fail, broker="memory://")
    async with app.running():
        await app.publish("numbers", 0)
        await eventually(lambda: refunds)
        await app.publish("numbers", 1)
        await eventually(lambda: 1 in refunds)
