"""`sys.exit` anywhere in the user's code fails only its message."""

from __future__ import annotations

import sys
from typing import Annotated

import pytest
from fast_depends import Depends

from streamfw import App, Batch, subscriber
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

    return {
        "def": (blocking, {}),
        "async": (awaiting, {}),
        "own task": (awaiting, {"task_per_message": True}),
        "batch": (batch, {"batch": Batch(2)}),
        "middleware": (harmless, {"middleware": [exiting_middleware]}),
        "provider": (provided, {}),
        "provider of def": (provided_in_thread, {}),
    }[form]


@pytest.mark.parametrize("form", ["def", "async", "own task", "batch", "middleware", "provider", "provider of def"])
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
