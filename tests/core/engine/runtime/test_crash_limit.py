"""The limit of crashes without ``attempts=``. The conformance kit kills real workers on every broker."""

import os
import sys

import pytest

from streamfw import App, Backoff, Batch, Message, subscriber
from streamfw.broker import Subscription
from streamfw.brokerkit.suspects import ALONE, SURVIVED, must_bury
from streamfw.message import ERROR_TYPE, ORIGIN_ATTEMPT
from tests.helpers import eventually

QUICKLY = Backoff(first=0.001, max=0.001)


@pytest.mark.parametrize(
    ("options", "recovered", "is_buried"),
    [
        ({}, ALONE + 11, False),
        ({}, ALONE + 12, True),
        ({}, 50, False),
        ({}, SURVIVED + 50, False),
        ({"batch": 100}, ALONE + 12, False),
        ({"batch": 100}, ALONE + 13, True),
        ({"dead_letter": None}, ALONE + 50, False),
        ({"attempts": 100}, ALONE + 50, False),
    ],
)
def test_only_ten_crashes_alone_end_a_message(options, recovered: int, is_buried: bool) -> None:
    subscription = Subscription("orders", **{"dead_letter": "orders.dead", **options})
    assert must_bury(subscription, recovered, attempt=60) is is_buried


def end_child(number: int) -> None:
    if number == 0:
        os._exit(1)
    if number == -1:
        sys.exit(0)


def end_child_in_batch(numbers: list[int]) -> None:
    for number in numbers:
        end_child(number)


def auditor(letters: list[Message]):
    @subscriber("numbers.dead", group="audit")
    async def audit(message: Message) -> None:
        letters.append(message)

    return audit


def marked(function, **options):
    """Mark a function of this module, which a child can import, for one test."""
    vars(function).clear()
    return subscriber("numbers", run_in="process", backoff=QUICKLY, **options)(function)


@pytest.mark.slow
@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_message_that_kills_its_child_ends_alone(is_batch: bool) -> None:
    letters: list[Message] = []
    handler = marked(end_child_in_batch, batch=Batch(3, wait=1)) if is_batch else marked(end_child)
    app = App(handler, auditor(letters), broker="memory://")
    async with app.running():
        await app.publish_many("numbers", [1, 0, 2])
        await eventually(lambda: letters, 120)
    (letter,) = letters
    assert (letter.body, letter.headers[ERROR_TYPE]) == (b"0", "ProcessDied")
    assert int(letter.headers[ORIGIN_ATTEMPT]) == 10 + is_batch


@pytest.mark.slow
async def test_an_exit_in_a_child_fails_only_its_message() -> None:
    letters: list[Message] = []
    app = App(marked(end_child, attempts=1), auditor(letters), broker="memory://")
    async with app.running():
        await app.publish_many("numbers", [-1, -1])
        await eventually(lambda: len(letters) == 2)
    assert [letter.headers[ERROR_TYPE] for letter in letters] == ["SystemExit"] * 2
