"""A decorator that drops the result of a handler."""

import contextlib
import functools

import pytest

from streamfw import App, DeadLetter, Retry, subscriber


async def retries_after_an_error(order: int):
    try:
        raise ConnectionError
    except ConnectionError:
        return Retry()


async def raises(order: int):
    raise Retry


def blocks(order: int):
    return DeadLetter("no")


def timed(function):
    @functools.wraps(function)
    async def wrapper(*arguments, **options):
        with contextlib.nullcontext():
            await function(*arguments, **options)

    return wrapper


def timed_blocking(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        function(*arguments)

    return wrapper


def correct(function):
    @functools.wraps(function)
    async def wrapper(*arguments):
        return await function(*arguments)

    return wrapper


def translating(function):
    @functools.wraps(function)
    async def wrapper(*arguments):
        try:
            await function(*arguments)
        except KeyError as error:
            raise LookupError("an unknown order") from error

    return wrapper


async def answers(order: int) -> int:
    return order


@pytest.mark.parametrize(
    ("handler", "name"),
    [
        (timed(retries_after_an_error), "timed"),
        (correct(timed(correct(retries_after_an_error))), "timed"),
        (timed(answers), "timed"),
        (translating(retries_after_an_error), "translating"),
        (timed_blocking(blocks), "timed_blocking"),
        (correct(retries_after_an_error), None),
        (timed(raises), None),
    ],
)
async def test_the_build_warns_of_a_decorator_that_returns_nothing(handler, name, caplog):
    async with App(subscriber("orders")(handler), broker="memory://").running():
        pass
    found = [f"its decorator {name}.<locals>.wrapper does not return" in one for one in caplog.messages]
    assert found == ([True] if name else [])
