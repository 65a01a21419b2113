"""The reasons that come with each outcome, and what the log and the layers within a call learn of them."""

from contextlib import nullcontext

import pytest

from streamfw.errors import (
    Blocked,
    BrokerRefused,
    CodecUnavailable,
    DecodeError,
    PartialFailure,
    Rejected,
    Unavailable,
    Unsupported,
)
from streamfw.errors.publishes import with_cause
from streamfw.message import ERROR_PLACE, TRACEBACK, MessageBatch
from streamfw.outcome import Ack, Alone, Backoff, DeadLetter, Drop, NotYet, Reject, Retry, call_result, reading
from streamfw.outcome.policy import Policy
from streamfw.outcome.verdicts import Options
from tests.core.engine.runtime.scenes import message, messages, names_of

EXACT = Backoff(jitter=False)


def group(*errors):
    return ExceptionGroup("tasks", errors)


def raised(error):
    try:
        raise error
    except Exception:
        return error


def without_right():
    refusal = BrokerRefused("no right")
    refusal.of_rights = True
    return with_cause(Rejected("no right"), refusal)


def in_words(ending):
    outcome = ending.outcome
    words = [type(outcome).__name__]
    if isinstance(outcome, Retry):
        words += [f"{outcome.after:g}"] + ["uncounted"] * (not outcome.counted)
    words += [fact for fact in ("succeeded", "error", "by_rule", "in_outage", "alone") if getattr(ending, fact)]
    return " ".join(words)


@pytest.mark.parametrize(
    ("result", "rules", "options", "expected"),
    [
        (Ack, {}, {}, "Ack succeeded"),
        (Retry(0), {Exception: Drop}, {}, "Retry 0"),
        (Retry(counted=False), {}, {"attempts": 2}, "Retry 2 uncounted"),
        (Retry, {}, {"attempts": 2}, "DeadLetter"),
        (KeyError(), {}, {}, "Retry 2 error"),
        (KeyError(), {KeyError: Ack}, {}, "Ack error by_rule"),
        (KeyError(), {KeyError: lambda error: Reject}, {"dead_letter": False}, "Reject error by_rule"),
        (KeyError(), {KeyError: lambda error: str}, {}, "Retry 2 error"),
        (KeyError(), {KeyError: lambda error: None}, {}, "Retry 2 error"),
        (Unsupported("no"), {}, {}, "DeadLetter error"),
        (Blocked("full"), {Exception: Reject}, {}, "Retry 2 uncounted error in_outage"),
        (without_right(), {}, {}, "Retry 2 error"),
        (without_right(), {}, {"attempts": 2}, "Retry 2 uncounted error in_outage"),
        (CodecUnavailable("away"), {CodecUnavailable: Drop}, {}, "NotBegun error"),
        (with_cause(Unavailable("away"), CodecUnavailable("away")), {}, {}, "NotBegun error"),
        (DecodeError("x"), {Exception: Reject}, {}, "DeadLetter error"),
        (DecodeError("x"), {Exception: Reject}, {"dead_letter": False}, "Reject error by_rule"),
        (DecodeError("x"), {Exception: Retry}, {"dead_letter": False}, "Drop error"),
        (group(Retry(3), group(Retry(), Retry(7))), {Exception: Drop}, {}, "Retry 7"),
        (group(Retry(3), Retry(7, counted=False)), {}, {}, "Retry 2 error"),
        (group(Drop(), KeyError()), {KeyError: Drop}, {}, "Drop error"),
        (group(KeyError(), Drop()), {KeyError: Drop}, {}, "Drop error"),
        (group(KeyError(), KeyError()), {KeyError: Drop, Exception: Ack}, {}, "Drop error by_rule"),
        (group(KeyError()), {KeyError: Drop, ExceptionGroup: Ack}, {}, "Ack error by_rule"),
        (group(Blocked("full")), {Blocked: Drop, ExceptionGroup: Ack}, {}, "Drop error by_rule"),
        (group(KeyError()), {Exception: lambda error: Retry(len(error.exceptions))}, {}, "Retry 1 error by_rule"),
        (group(PartialFailure({0: Drop, 1: KeyError()})), {KeyError: Drop}, {}, "Drop error"),
    ],
)
def test_the_ending_of_a_second_attempt(result, rules, options, expected):
    policy = Policy(backoff=EXACT, on_error=rules, **options)
    assert in_words(policy.ending(message("1", attempt=2), result, None)) == expected


@pytest.mark.parametrize("made", [None, "drop", str, KeyError])
def test_a_rule_that_gives_no_outcome_is_named(made):
    def rule(error):
        return made

    ending = Policy(on_error={KeyError: rule}).ending(message("1"), KeyError(), None)
    assert str(ending.error) == f"on_error: {rule!r} gave {made!r}, not an outcome"


@pytest.mark.parametrize(
    ("names", "result", "transactional", "expected"),
    [
        ("1 2", KeyError(), False, ["Alone error by_rule alone"] * 2),
        ("1 2", KeyError(), True, ["Alone error by_rule alone"] * 2),
        ("1 2", Drop, True, ["Drop"] * 2),
        ("1 2", group(Drop()), False, ["Alone alone"] * 2),
        ("1 2", Unsupported("no"), False, ["Retry 1 error alone"] * 2),
        ("1 2", [Unsupported("no")] * 2, False, ["DeadLetter error"] * 2),
        ("1 2 3", [None, Retry(3), Drop], True, ["Retry 3"] * 3),
        ("1 2 3", [None, Drop, Retry(3)], True, ["NotYet", "Drop", "Retry 3"]),
        ("1 2", reading.Uncalled([None, Drop]), True, ["Ack succeeded", "Drop"]),
        ("a1 a2 b1", [Retry(3), KeyError(), None], False, ["Retry 3", "NotYet error", "Ack succeeded"]),
        ("a1 a2", Unsupported("no"), False, ["Retry 1 error alone", "NotYet error alone"]),
        ("a1 a2 a3", [None, None, Drop], True, ["NotYet", "NotYet", "NotYet alone"]),
    ],
)
def test_the_endings_of_a_batch(names, result, transactional, expected):
    policy = Policy(backoff=EXACT, on_error={KeyError: Drop})
    verdict = policy.verdict(policy.options_of_batch(transactional, True), messages(names), result, len(expected))
    assert list(map(in_words, verdict)) == expected


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (group(OSError()), "Drop error"),
        (group(Unsupported("no")), "Drop error"),
        (Unsupported("no"), "Drop error"),
        (group(Reject()), "Alone alone"),
    ],
)
def test_a_batch_that_has_only_used_up_its_attempts_does_not_run_again(result, expected):
    policy = Policy(1, dead_letter=False)
    verdict = policy.verdict(policy.options_of_batch(False, True), messages("1 2"), result, 2)
    assert list(map(in_words, verdict)) == [expected] * 2


def test_a_call_can_choose_its_attempts_and_pauses():
    choices = [{"timeout": 1}, {"attempts": None}, {"attempts": 2, "backoff": Backoff(first=9, jitter=False)}]
    endings = [Policy(1, EXACT).ending(message("1"), Retry, chosen) for chosen in choices]
    assert list(map(in_words, endings)) == ["DeadLetter", "Retry 1", "Retry 9"]


def test_each_failure_is_told_and_the_split_of_a_batch_once():
    told = []
    policy = Policy(told=lambda one, *reasons: told.append(one))
    results = [None, Alone, Alone, NotYet(1), Drop, KeyError()]
    policy.conclude(policy.verdict(Options(), messages("1 2 3 4 5 6"), results, 6))
    assert (names_of(told), policy.suspects) == ("5 6 2", {"2", "3"})


def test_a_policy_remembers_only_the_latest_messages(monkeypatch):
    monkeypatch.setattr("streamfw.outcome.policy.MAX_REMEMBERED_MESSAGES", 2)
    policy = Policy(backoff=EXACT)
    assert [policy.outcome(one, Blocked("full")).after for one in messages("1 2 1 3 1 2")] == [1, 1, 2, 1, 4, 1]
    for one in messages("1 2 3 4 5"):
        policy.outcome(one, Alone)
    assert policy.suspects == {"4", "5"}


def test_an_outcome_names_the_place_of_its_error_if_there_is_one():
    letter = DeadLetter("mine")
    letter.details = {"own": "1"}
    for error, tracebacks, details in [
        (raised(KeyError()), True, {"own", ERROR_PLACE, TRACEBACK}),
        (raised(KeyError()), False, {"own", ERROR_PLACE}),
        (KeyError(), True, {"own"}),
    ]:
        outcome = Policy(on_error={KeyError: letter}, tracebacks=tracebacks).outcome(message("1"), error)
        assert (outcome.reason, set(outcome.details)) == ("mine", details)
        assert ("test_endings.py" in Policy().outcome(message("1"), error).error) == (ERROR_PLACE in details)


@pytest.mark.parametrize(
    ("result", "words", "is_plain"),
    [
        ("ab", "one outcome per element", True),
        ([None], "one outcome per element", True),
        ([None, 0], "of an element", True),
        ((Drop, str), "of an element", True),
        (PartialFailure({2: Drop()}), "names the elements", False),
    ],
)
def test_results_that_do_not_fit_a_batch_of_two(result, words, is_plain):
    assert reading.is_plain_batch_result(result, 2) is is_plain
    with pytest.raises((TypeError, IndexError), match=words):
        reading.read(result, 2)


@pytest.mark.parametrize("size", [2, 3])
def test_a_missing_await_is_named_in_any_element(size):
    async def ship(): ...

    with pytest.raises(TypeError, match="await"):
        reading.read([None, ship()], size)


def test_the_result_of_a_part_is_translated_to_its_batch():
    def translated(result):
        answers = reading.read(reading.returned_for_whole_batch(result, [0, 2], 3), 3)
        return [None if one.is_success else one.origin for one in answers]

    assert translated(Drop) == ["element", None, "element"]
    assert translated(KeyError()) == ["call", None, "call"]
    assert translated([None, Drop]) == translated(PartialFailure({1: Drop()})) == [None, None, "element"]
    assert [reading.returned_for_whole_batch(wrong, [0, 2], 3) for wrong in ("ab", [Drop])] == ["ab", [Drop]]


@pytest.mark.parametrize(
    ("names", "result", "expected"),
    [
        ("1 2 3 4", [None, None, Drop, None], [Alone, Ack, Drop, Alone]),
        ("1 2", Ack(), [Alone, Ack]),
        ("1", None, [Ack]),
    ],
)
async def test_a_success_whose_writes_were_undone_runs_again(names, result, expected):
    async def call(batch):
        again = messages("5 2")
        call_result.record_undone([*messages("1 3 4"), *again])
        call_result.clear_undone(again)
        if isinstance(result, Ack):
            raise result
        return result

    call_result.BATCH_CALL.set(call_result.BatchCall(Options()))
    batch = MessageBatch(messages(names), [])
    answers = call_result.answers_for(batch, await call_result.repeat_undone_alone(batch, call))
    assert [type(answer.outcome_or_error) for answer in answers] == expected


@pytest.mark.parametrize(("transactional", "undone"), [(False, ""), (True, "1 3")])
async def test_providers_note_the_successes_that_they_roll_back(transactional, undone):
    async def handle(entered):
        return results.pop(0)

    results = [[None, Drop, None], None]
    batch = MessageBatch(messages("1 2 3"), [])
    batch.unit = object() if transactional else None
    assert call_result.keeps_writes(batch, results[0]) != transactional
    call_result.BATCH_CALL.set(call_result.BatchCall(Options(transactional=transactional)))
    call = call_result.with_batch_recorded(
        lambda batch: call_result.call_in_providers(nullcontext(), handle), has_middleware=False
    )
    for expected in (undone, ""):
        await call(batch)
        assert names_of(call_result.BATCH_CALL.get().undone.values()) == expected
    assert call_result.reason_to_undo("the value of a single message") is None
