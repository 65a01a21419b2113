"""A rule for all exceptions, and a message that does not fit its handler."""

import pytest

from streamfw import DeadLetter, Drop, Message, Reject, Retry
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
