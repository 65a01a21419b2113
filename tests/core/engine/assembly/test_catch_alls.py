"""A rule for all exceptions, and a message that does not fit its handler."""

import pytest

from streamfw import Ack, App, DeadLetter, Drop, Message, Reject, Retry, subscriber
from streamfw.errors import ArgumentError, DecodeError, MessageError
from streamfw.outcome.policy import Policy


@pytest.mark.parametrize("error", [DecodeError, ArgumentError])
@pytest.mark.parametrize(
    ("rules", "has_letters", "outcome"),
    [
        ({Exception: Reject}, False, Reject),
        ({BaseException: lambda error: Reject}, False, Reject),
        ({Exception: Reject}, True, DeadLetter),
        ({Exception: Reject, MessageError: Drop}, False, Drop),
        ({Exception: Retry, BaseException: Reject}, False, Drop),
        ({Exception: lambda error: error.response}, False, Drop),
    ],
)
def test_it_applies_only_as_a_rejection_without_letters(rules, has_letters, outcome, error):
    message = Message(name="orders", body=b"", message_id="1")
    assert type(Policy(on_error=rules, dead_letter=has_letters).outcome(message, error("no"))) is outcome


@pytest.mark.parametrize(
    ("rules", "letters", "warnings"),
    [
        *[({Exception: rule}, None, 1) for rule in (Retry(after=1), DeadLetter, Ack, lambda error: Retry())],
        *[({Exception: rule}, None, 0) for rule in (Reject, Reject("no"), Drop)],
        ({Exception: Retry}, "letters", 0),
        ({KeyError: Retry}, None, 0),
        ({Exception: Retry, DecodeError: Drop, ArgumentError: Drop}, None, 0),
    ],
)
def test_the_build_warns_if_the_message_is_discarded_in_spite_of_it(rules, letters, warnings):
    @subscriber("orders", on_error=rules, dead_letter=letters)
    async def ship(order: int) -> None: ...

    assert str(App(ship, broker="memory://").build().warnings).count("cannot be decoded is discarded") == warnings
