"""The answer for a message that nobody would get, on any broker."""

from __future__ import annotations

from collections.abc import Sequence

from streamfw.errors import PublishError, Unroutable
from streamfw.message import Outgoing


def judged(message: Outgoing, error: PublishError | None, in_code: bool = True) -> PublishError | None:
    """Return None instead of `Unroutable` if the publisher allows that. Otherwise the error names the remedies.

    Requests and replies need a receiver, so their errors stay as they are. `in_code` is False for a command, which
    lacks that option.
    """
    if not isinstance(error, Unroutable) or not error.lacks_subscriber or message.is_reply or message.at_once:
        return error
    if message.allow_unroutable:
        return None
    advice = "; check the name, and start the subscriber's app first, or run `streamfw create-groups MODULE:APP` for it"
    if in_code:
        publisher = f"Publisher({message.name!r}, allow_unroutable=True)"
        advice += f". To discard new messages without a subscriber, use {publisher}, or give app.publish that option"
    if not str(error).endswith(advice):  # several messages may share one error
        error.args = (f"{error}{advice}",)
    return error


def judged_all(
    messages: Sequence[Outgoing], answers: Sequence[PublishError | None], in_code: bool = True
) -> Sequence[PublishError | None]:
    """Apply `judged` to the answer of `Connection.publish`, which may be empty."""
    if not any(answers):
        return answers
    return [judged(message, error, in_code) for message, error in zip(messages, answers, strict=True)]
