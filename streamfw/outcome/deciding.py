"""Decides how each message of a call ends, from its answer and the subscriber's options.

Theory of operation
    1. An answer *asks for* an outcome: by itself, by a rule of ``on_error=``, or by the default for its error.
    2. The message's attempts and ``dead_letter=`` limit that outcome.
    3. The messages of a batch share a rollback. But none is discarded for another one's fault: it runs alone first.
    4. A message that comes again takes the later messages of its key along.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from typing import TypeAlias

import msgspec
from msgspec.structs import replace

from streamfw.errors import (
    Blocked,
    BrokerUnavailable,
    CodecUnavailable,
    MessageError,
    OutcomeUnknown,
    StreamError,
    Unavailable,
)
from streamfw.errors.commits import refusal_behind
from streamfw.errors.publishes import lacks_right, never_succeeds
from streamfw.message import Message
from streamfw.outcome import (
    ACK,
    SETTLED,
    Ack,
    Alone,
    Backoff,
    DeadLetter,
    Drop,
    ErrorRule,
    NotBegun,
    NotYet,
    Outcome,
    Reject,
    Release,
    Retry,
    dead_letter,
)
from streamfw.util.printable import error_text

from .reading import Answer

Rule: TypeAlias = tuple[type[BaseException], ErrorRule]


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a subscriber. `outages`: how often a broker's trouble has failed a message, by its id."""

    attempts: int | None = None
    backoff: Backoff = Backoff()
    rules: Sequence[Rule] = ()
    dead_letter: bool = True
    transactional: bool = False
    retries_hold_key: bool = True
    outages: Mapping[str, int] = {}


class Ending(msgspec.Struct, frozen=True):
    """The outcome of one message, and its reasons.

    - `succeeded`: the handler's work counts. An acknowledgement by a rule or a group is no success.
    - `error`: None if the handler has asked for the outcome. `by_rule`: a rule has decided on that error.
    - `in_outage`: the error is a broker's, so the retry uses no attempt.
    - `alone`: the message's next batch has no other message.
    """

    message: Message
    outcome: Outcome
    succeeded: bool = False
    error: BaseException | None = None
    by_rule: bool = False
    in_outage: bool = False
    alone: bool = False

    @property
    def comes_again(self) -> bool:
        """Whether the handler will get the message again."""
        return isinstance(self.outcome, Retry | Release)


Verdict: TypeAlias = list[Ending]
"""The endings of a call's messages, in their order. The call's writes are kept if any of them has succeeded."""


def decide(options: Options, messages: Sequence[Message], answers: Sequence[Answer]) -> Verdict:
    """Return the verdict on the messages of one call."""
    pairs = list(zip(messages, answers, strict=True))
    failed = [(message, answer) for message, answer in pairs if not answer.is_success]
    if not failed:
        return [_success(message, answer) for message, answer in pairs]
    if options.transactional and failed[0][1].origin == "element":
        endings = _after_partial_rollback(options, pairs, *failed[0])
    else:
        of_several = sum(answer.origin == "call" for _, answer in failed) > 1
        end = _end_with_others if of_several else _end
        endings = [end(options, message, answer) for message, answer in pairs]
    return in_key_order(options, endings)


# -- the messages of a batch


def _end_with_others(options: Options, message: Message, answer: Answer) -> Ending:
    """End a message by an answer for several. Any one of them may be the cause."""
    ending = _end(options, message, answer, is_at_fault=False)
    is_asked_for_all = answer.origin == "call" and isinstance(answer.said, Outcome)
    lacks_its_work = options.transactional or _is_discarding_group(options, message, answer)
    if lacks_its_work and not is_asked_for_all and _discards(options, ending):
        return replace(ending, outcome=Alone(), alone=True)
    if ending.comes_again and never_succeeds(answer.said):
        return replace(ending, alone=True)
    return ending


def _is_discarding_group(options: Options, message: Message, answer: Answer) -> bool:
    """A group that only uses up the attempts is an ordinary error. With ``attempts=1``, nothing may run twice."""
    if not answer.members:
        return False
    return _discards(options, _end(replace(options, attempts=None), message, answer, is_at_fault=False))


def _after_partial_rollback(
    options: Options, pairs: Sequence[tuple[Message, Answer]], first: Message, of_first: Answer
) -> list[Ending]:
    """End a transactional batch with failed elements. The answer of the `first` applies to all, unless it discards."""
    own = _end(options, first, of_first)
    endings: list[Ending] = []
    for message, answer in pairs:
        if message is first:
            endings.append(own)
        elif not _discards(options, own):
            endings.append(_end_with_others(options, message, of_first))
        elif answer.is_success:
            endings.append(Ending(message, NotYet(0.0)))
        else:
            endings.append(_end(options, message, answer))
    return endings


def _discards(options: Options, ending: Ending) -> bool:
    """Return whether nothing may remain of a message that has not succeeded."""
    if isinstance(ending.outcome, Reject):
        return not options.dead_letter
    return isinstance(ending.outcome, Ack | Drop)


def in_key_order(options: Options, endings: Sequence[Ending]) -> list[Ending]:
    """Let each message that comes again take the later messages of its key along, whatever their endings."""
    waiting: dict[Hashable, Ending] = {}
    ordered: list[Ending] = []
    for ending in endings:
        lane = getattr(ending.message, "lane", None)  # middleware may pass on plain messages
        if lane in waiting:
            ordered.append(_behind(waiting[lane], ending))
            continue
        ordered.append(ending)
        if lane is not None and _holds_key(options, ending.outcome):
            waiting[lane] = ending
    return ordered


def _holds_key(options: Options, outcome: Outcome) -> bool:
    return isinstance(outcome, Release) or (isinstance(outcome, Retry) and options.retries_hold_key)


def _behind(waiting: Ending, ending: Ending) -> Ending:
    """Return the ending of a message behind a `waiting` one of its key. If that one only waits because this message has
    stopped their batch, the same batch would form again for ever."""
    if isinstance(ending.outcome, Release):
        return ending
    stopped_batch = isinstance(waiting.outcome, NotYet)
    return Ending(ending.message, NotYet(0.0), error=ending.error, alone=ending.alone or stopped_batch)


# -- one message


def _success(message: Message, answer: Answer) -> Ending:
    return Ending(message, SETTLED if answer.said is SETTLED else ACK, succeeded=True)


def _end(options: Options, message: Message, answer: Answer, is_at_fault: bool = True) -> Ending:
    if answer.is_success:
        return _success(message, answer)
    ending = _asked_by_members(options, message, answer, is_at_fault)
    if ending is None:
        ending = _asked_by(options, message, answer.said, is_at_fault)
    if isinstance(ending.outcome, Retry):
        ending = _within_attempts(options, ending, ending.outcome)
    if isinstance(ending.outcome, Ack):
        return replace(ending, outcome=ACK)
    if isinstance(ending.outcome, Reject):  # the server may have a place for it
        return ending
    if isinstance(ending.outcome, DeadLetter) and not options.dead_letter:
        return replace(ending, outcome=Drop(ending.outcome.reason))
    return ending


def _asked_by(options: Options, message: Message, said: BaseException, is_at_fault: bool) -> Ending:
    if isinstance(said, Outcome):
        return Ending(message, said, alone=isinstance(said, Alone))
    cause = said.__cause__ if isinstance(said, Unavailable) else said
    if isinstance(cause, CodecUnavailable):  # no failure of the message, so no rule applies
        outage = BrokerUnavailable(f"the codec is unavailable: {error_text(cause)}")
        outage.__cause__ = cause
        return Ending(message, NotBegun(outage), error=said)
    rule, judged = rule_for(options, said)
    if rule is not None:
        try:
            return Ending(message, _applied(rule[1], judged), error=said, by_rule=True)
        except Exception as broken:  # an error in the user's rule is a failure of this message
            return Ending(message, Retry(), error=broken)
    if is_broker_trouble(said):
        return _in_outage(options, message, said)
    if (rejection := _rejection_by_catch_all(options, said)) is not None:
        return Ending(message, rejection, error=said, by_rule=True)
    if isinstance(said, MessageError) or (is_at_fault and never_succeeds(said)):
        return Ending(message, dead_letter(said), error=said)
    return Ending(message, Retry(), error=said)


def _asked_by_members(options: Options, message: Message, answer: Answer, is_at_fault: bool) -> Ending | None:
    """Return what all members of a group ask for. None if they disagree, or the answer counts as one error."""
    if not answer.members or _has_own_rule(options, answer):
        return None
    asked = [_asked_by(options, message, member, is_at_fault) for member in answer.members]
    if len({_kind_of(ending.outcome) for ending in asked}) > 1:
        return None
    longest = max(asked, key=lambda ending: getattr(ending.outcome, "after", None) or 0.0)
    if all(ending.error is None for ending in asked):
        return longest
    return replace(longest, error=answer.said, by_rule=all(ending.by_rule for ending in asked))


def _has_own_rule(options: Options, group: Answer) -> bool:
    """Return whether a rule names the group's class, or a wider rule has nothing to add for any of its members."""
    if is_broker_trouble(group.said):
        return False
    if any(issubclass(kind, BaseExceptionGroup) and isinstance(group.said, kind) for kind, _ in options.rules):
        return True
    rule, _ = rule_for(options, group.said)
    return rule is not None and all(rule_for(options, member)[0] is rule for member in group.members)


def _kind_of(outcome: Outcome) -> Hashable:
    if isinstance(outcome, Retry):
        return Retry, outcome.counted
    return next(kind for kind in (Ack, Drop, Reject, DeadLetter, Outcome) if isinstance(outcome, kind))


def _within_attempts(options: Options, ending: Ending, retry: Retry) -> Ending:
    attempt = ending.message.attempt
    if options.attempts is None or attempt < options.attempts or not retry.counted:
        if retry.after is not None:
            return ending
        return replace(ending, outcome=Retry(options.backoff.pause(attempt), counted=retry.counted))
    if ending.error is None:
        return replace(ending, outcome=DeadLetter(f"attempt {attempt} asked for another"))
    if lacks_right(ending.error):
        return _in_outage(options, ending.message, ending.error)
    return replace(ending, outcome=dead_letter(ending.error))


def _in_outage(options: Options, message: Message, error: BaseException) -> Ending:
    """Return a retry whose pauses grow although it uses no attempt, because each one runs the handler again."""
    pause = options.backoff.pause(message.attempt + options.outages.get(message.message_id, 0))
    return Ending(message, Retry(pause, counted=False), error=error, in_outage=True)


# -- rules


def rule_for(options: Options, error: BaseException) -> tuple[Rule | None, BaseException]:
    """Return the first rule that applies to `error`, and the error as that rule sees it."""
    judged = _as_rules_know_it(options, error)
    for rule in options.rules:
        if isinstance(judged, rule[0]) and _is_meant_by(rule[0], error):
            return rule, judged
    return None, judged


def is_catch_all(kind: type[BaseException]) -> bool:
    """Return whether a rule for `kind` is too wide to mean the messages that do not fit their handler."""
    return issubclass(StreamError, kind)


def _rejection_by_catch_all(options: Options, error: BaseException) -> Reject | None:
    """Without a place for letters, only a rejection can keep a message that does not fit its handler."""
    if options.dead_letter or not isinstance(error, MessageError):
        return None
    rule = next((rule for kind, rule in options.rules if is_catch_all(kind)), None)
    with suppress(Exception):  # a function need not expect this error
        if rule is not None and isinstance(outcome := _applied(rule, error), Reject):
            return outcome
    return None


def _is_meant_by(kind: type[BaseException], error: BaseException) -> bool:
    """A rule for all exceptions means the handler's own failures."""
    if isinstance(error, MessageError):
        return not is_catch_all(kind)
    if is_broker_trouble(error):
        return issubclass(kind, StreamError)
    return not isinstance(error, Outcome)


def _as_rules_know_it(options: Options, error: BaseException) -> BaseException:
    """An error of a commit once was a `BrokerRefused`. A rule for that still applies, unless one names the error."""
    if (refusal := refusal_behind(error)) is None:
        return error
    kinds = [kind for kind, _ in options.rules]
    former = [kind for kind in kinds if isinstance(refusal, kind)]
    named = any(isinstance(error, kind) for kind in kinds if kind not in former)
    if named or not former or isinstance(error, former[0]):
        return error
    return refusal


def _applied(rule: ErrorRule, error: BaseException) -> Outcome:
    if isinstance(rule, Outcome):
        return rule
    if rule is DeadLetter:
        return dead_letter(error)
    if rule is Reject:
        return dead_letter(error, Reject)
    made: object = rule() if isinstance(rule, type) else rule(error)
    if isinstance(made, type) and issubclass(made, Outcome):
        return _applied(made, error)
    if not isinstance(made, Outcome):
        raise TypeError(f"on_error: {getattr(rule, '__wrapped__', rule)!r} gave {made!r}, not an outcome")
    return made


def is_broker_trouble(error: BaseException) -> bool:
    """Return whether a handler failed only because a broker was full or away when the handler published."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_broker_trouble, error.exceptions))
    return isinstance(error, Blocked | Unavailable | OutcomeUnknown)
