"""The layers between a worker and its handler: deadlines, the transaction, repeated calls and the second look."""

import asyncio
import math
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from streamfw import Ack, DeadLetter, Drop, Retry
from streamfw.broker import Subscription, UnitOfWork
from streamfw.contracts.store.transactions import Terms
from streamfw.contracts.store.watch import StatementWatch
from streamfw.contracts.worker_state import CURRENT_WORKER, WorkerState
from streamfw.engine.runtime import lease_check, message_expiry
from streamfw.engine.runtime.handler_transaction import TransactionLayer
from streamfw.engine.runtime.lease_check import Refused, catch_refusals, refuse
from streamfw.engine.runtime.middleware_savepoints import with_savepoint_guards
from streamfw.errors import BrokerRefused, LeaseLost, UnknownRefusal
from streamfw.message import DUE, EXPIRES, Headers, MessageBatch
from streamfw.outcome import RELEASE, SETTLED, NotBegun, NotYet, Release
from streamfw.outcome.call_result import BATCH_CALL, BatchCall
from streamfw.outcome.verdicts import Options
from streamfw.unit_of_work import CURRENT_STEPS, CURRENT_UNIT, after_commit, current_unit
from streamfw.vocabulary.middleware import compose
from tests.core.rig import away
from tests.virtual_time import elapsed, now

from .scenes import message, messages, names_of

pytestmark = pytest.mark.virtual_time


def new_slot():
    slot = WorkerState(Mock(), now)
    slot.task = asyncio.current_task()
    slot.start_call(message("1"), now())
    CURRENT_WORKER.set(slot)
    return slot


async def ending_of(call):
    try:
        return await call
    except BaseException as error:
        return error


# -- deadlines


def new_expiry(max_age=None, expired=Drop, limiter=None):
    return message_expiry.Expiry(
        SimpleNamespace(
            where="", subscription=Subscription("a"), max_age=max_age, expired=expired, limiter=limiter, superseded=None
        )
    )


@pytest.mark.parametrize(
    ("headers", "timestamp", "max_age", "deadline", "warning"),
    [
        ({}, 0, None, math.inf, ""),
        ({}, 100.5, 7, 107.5, ""),
        ({}, 100, 7, 108, ""),
        ({}, 0, 7, math.inf, "no timestamp"),
        ({EXPIRES: "0"}, 100.5, None, 100.5, ""),
        ({EXPIRES: "9"}, 100.5, 7, 107.5, ""),
        ({EXPIRES: "5", DUE: "200"}, 100.5, 7, 205, ""),
        ({EXPIRES: "-1"}, 100.5, 7, 107.5, "no number"),
        ({DUE: "soon"}, 100.5, 7, math.inf, "no number"),
    ],
)
def test_the_deadline_of_a_message(headers, timestamp, max_age, deadline, warning, caplog):
    one = message("1", timestamp=timestamp, raw_headers=Headers(headers))
    assert new_expiry(max_age).deadline(one) == deadline
    assert new_expiry(max_age, expired=None).deadline(one) == math.inf
    assert [warning in text for text in caplog.messages] == [True] * bool(warning)


@pytest.mark.parametrize("kind", [Drop, DeadLetter])
async def test_expired_messages_leave_their_limit_and_are_logged_once_per_minute(kind, monkeypatch, caplog):
    monkeypatch.setattr(message_expiry, "wall_time", lambda: 107.5 + elapsed())
    monkeypatch.setattr(message_expiry, "time", SimpleNamespace(monotonic=now))
    limiter = Mock()
    deadlines = new_expiry(7, kind, limiter)
    slot = new_slot()
    one = message("1", timestamp=100.5)
    assert (deadlines.outcome_if_expired(slot, one), slot.deadline) == (None, 107.6)
    for _ in range(4):
        await asyncio.sleep(25)
        outcome = deadlines.outcome_if_expired(slot, one)
        assert (type(outcome), outcome.expired, getattr(outcome, "error_type", "Expired")) == (kind, True, "Expired")
    assert limiter.forget.call_count == 4
    first, second = (record for record in caplog.records if record.name == "streamfw")
    assert ("(1 so far" in first.message, "(4 so far" in second.message, first.message_id) == (True, True, "1")


# -- the transaction


class Conflict(Exception):
    sqlstate = "40001"


class Unit(UnitOfWork):
    """Raises `error` at the step `fails_at`."""

    def __init__(self, fails_at=None, error=None):
        self.fails_at = fails_at
        self.error = error
        self.watch = StatementWatch()
        self.log = []

    async def step(self, name):
        self.log.append(name)
        if name == self.fails_at:
            raise self.error

    async def __aenter__(self):
        assert CURRENT_WORKER.get().started_at == math.inf
        await self.step("begin")
        return self

    async def handle(self, given):
        assert given.unit is current_unit() is self
        assert (CURRENT_WORKER.get().started_at, CURRENT_WORKER.get().in_thread) == (now(), False)
        await after_commit(lambda: self.step("after"), lambda: self.step("otherwise"))
        await self.step("handle")

    async def finish(self, outcome):
        assert CURRENT_WORKER.get().phase == "committing"
        await self.step("commit")

    async def __aexit__(self, *raised):
        await self.step("leave")

    async def execute(self, sql, values):
        self.log.append(sql.split()[0])

    def _end_call(self):
        self.log.append("end")

    def around(self, inner=None, **options):
        return TransactionLayer(inner or self.handle, lambda deliveries: self, SETTLED, **options).call


def refused_data():
    refusal = BrokerRefused("a deferred constraint")
    refusal.of_data = True
    refusal.__cause__ = KeyError()
    return refusal


@pytest.mark.parametrize(
    ("step", "error", "instead"),
    [
        ("begin", away(), NotBegun),
        ("begin", KeyError(), None),
        ("handle", Drop(), None),
        ("handle", away(), None),
        ("handle", LeaseLost(message("2"), "of another message"), None),
        ("handle", Conflict(), Release),
        ("commit", Conflict(), Release),
        ("commit", away(), Release),
        ("leave", away(), Release),
        ("commit", KeyError(), None),
        ("commit", BrokerRefused("no"), None),
        ("commit", UnknownRefusal("no"), None),
        ("commit", refused_data(), KeyError),
    ],
)
async def test_only_errors_that_the_handler_has_caused_are_its_failures(step, error, instead):
    new_slot()
    given = message("1")
    unit = Unit(step, error)
    assert type(await ending_of(unit.around()(given))) is (instead or type(error))
    assert unit.log[-2:] == (["begin"] if step == "begin" else ["leave", "otherwise"])
    assert (given.unit, current_unit(), CURRENT_STEPS.get(None)) == (None, None, None)
    assert await ending_of(unit.around(shared=True)(given)) is error


@pytest.mark.parametrize(("kind", "most"), [(away, 3), (Conflict, 100)])
async def test_a_message_whose_transactions_keep_breaking_has_failed(kind, most):
    new_slot()
    call = Unit("commit", kind()).around()
    for _ in range(2):
        released = [await ending_of(call(one)) is RELEASE for one in messages("1 2") * most]
        assert released == [True, True] * (most - 1) + [False, False]


async def test_a_transaction_cannot_swallow_a_failure():
    class Swallowing(Unit):
        async def __aexit__(self, *raised):
            return True

    new_slot()
    unit = Swallowing("handle", KeyError())
    assert await ending_of(unit.around()(message("1"))) is unit.error


async def test_a_conflict_is_repeated_also_if_the_handler_returns_it():
    new_slot()
    unit = Unit("handle", Conflict())
    assert await unit.around(lambda given: ending_of(unit.handle(given)))(message("1")) is RELEASE


@pytest.mark.parametrize(("deadline", "log"), [(1.0, "begin leave"), (9e9, "begin handle commit leave after")])
async def test_a_message_can_expire_while_it_waits_for_its_transaction(deadline, log):
    new_slot().lower_deadline(deadline)
    unit = Unit()
    assert isinstance(await unit.around()(message("1")), NotYet) == (deadline == 1)
    assert unit.log == log.split()


def marks_of(names):
    return lambda deliveries, steps: names_of(deliveries) if names_of(deliveries) in names else None


@pytest.mark.parametrize(
    ("name", "options", "terms", "following"),
    [
        ("1", {}, Terms(), (True, None)),
        ("a1", {"lender": "orm"}, Terms(lender="orm"), (False, None)),
        ("1", {"chains": False, "shared": True}, Terms(shared=True), (False, None)),
        ("1", {"inner": None}, Terms(), (False, None)),  # that handler adds a step
        ("1", {"marks": marks_of("1 2")}, Terms("1"), (True, "2")),
        ("1", {"marks": marks_of("1")}, Terms("1"), (False, None)),
        ("1", {"marks": marks_of("2")}, Terms(), (False, None)),
    ],
)
async def test_a_commit_begins_the_next_transaction_if_nothing_comes_between(name, options, terms, following):
    new_slot().pool.reserve.return_value = message("2")
    unit = Unit()
    call = unit.around(**{"inner": lambda given: asyncio.sleep(0), "chains": True, **options})
    assert await call(message(name)) is SETTLED
    assert (unit.terms, unit.following is not None, unit.following_marks) == (terms, *following)


@pytest.mark.parametrize(("shared", "result", "used"), [(True, None, 1), (False, None, 2), (True, Drop(), 2)])
async def test_each_step_after_a_shared_commit_has_the_whole_timeout(shared, result, used):
    async def handle(given):
        for _ in range(2):
            await after_commit(lambda: asyncio.sleep(1), lambda: asyncio.sleep(1))
        return result

    slot = new_slot()
    await Unit().around(handle, shared=shared)(message("1"))
    assert round(now() - slot.started_at) == used


# -- middleware that repeats a call


class Loan:
    def __init__(self, unit):
        self.calls = 5
        self.forget_call = lambda: unit.step("forget")
        self._begin_call = lambda: lambda: unit.step("undo")


def calling(times, raises=None):
    async def middleware(given, call_next):
        for _ in range(times):
            with suppress(Exception):
                await call_next(given)
        if raises:
            raise raises

    return middleware


async def logs_of(layers, results, writes=True, has_orm=False, **facts):
    """Handle a batch of two until it is not refused. Return what each of its transactions has seen."""

    async def handle(given):
        result = left.pop(0)
        unit.watch.uses += writes
        if has_orm:
            unit.loan.calls += 2
        await asyncio.sleep(result if isinstance(result, int) else 1)
        unit.log.append("call")
        if isinstance(result, Exception):
            raise result
        return result

    call = catch_refusals(compose(handle, with_savepoint_guards(layers)))
    logs = []
    for _ in range(3):
        new_slot()
        left = list(results)
        unit = Unit()
        vars(unit).update(facts, loan=Loan(unit) if has_orm else None)
        CURRENT_UNIT.set(unit)
        BATCH_CALL.set(BatchCall(Options()))
        ending = await ending_of(call(MessageBatch(messages("1 2"), [1, 2])))
        logs.append(" ".join(unit.log).replace("savepoint call end", "saved"))
        if not isinstance(ending, NotYet):
            assert ending is None or isinstance(ending, Ack | KeyError | list)
            return logs
    raise AssertionError(logs)


@pytest.mark.parametrize(
    ("results", "facts", "logs"),
    [
        ([None, Ack(), None], {}, ["call call call"]),
        ([KeyError(), Retry, None], {"writes": False}, ["call call call"]),
        ([KeyError(), None, None], {}, ["call", "saved rollback saved saved"]),
        ([None, Retry, Retry, None], {}, ["call call", "saved saved rollback saved rollback saved"]),
        ([[None, Retry], None], {"writes": False}, ["call", "saved rollback saved"]),
        ([KeyError(), None], {"_cheap_savepoints": True, "writes": False}, ["saved rollback saved"]),
        ([KeyError(), None], {"_is_of_database": False}, ["saved rollback saved"]),
        ([KeyError(), None], {"has_orm": True}, ["call", "saved undo forget forget rollback saved"]),
    ],
)
async def test_a_failed_call_is_undone_before_the_next_one(results, facts, logs):
    assert await logs_of([calling(len(results))], results, **facts) == logs
    assert not BATCH_CALL.get().undone
    assert current_unit().loan is None or current_unit().loan.calls == 7


@pytest.mark.parametrize(
    ("results", "logs"),
    [
        ([None], ["call"]),
        ([KeyError()], ["call"]),
        ([None, KeyError()], ["call call", "saved saved rollback"]),
    ],
)
async def test_an_acknowledged_failure_needs_a_savepoint_only_beside_work_to_keep(results, logs):
    assert await logs_of([calling(len(results), Ack)], results) == logs


async def test_repeating_a_part_of_a_batch_leaves_the_rest_undone():
    async def repeat_second(batch, call_next):
        await call_next(batch)
        await call_next(MessageBatch(batch.messages[1:], [2]))

    await logs_of([repeat_second], [[None, Retry], None])
    assert names_of(BATCH_CALL.get().undone.values()) == "1"


async def side_by_side(given, call_next):
    await asyncio.gather(call_next(given), call_next(given))


async def test_a_failure_waits_for_the_calls_beside_it():
    assert await logs_of([side_by_side], [KeyError(), 5]) == ["call call"]


@pytest.mark.parametrize(
    ("second", "log"), [(5, "saved rollback saved saved"), (KeyError(), "saved rollback saved rollback saved saved")]
)
async def test_calls_take_turns_once_one_of_several_had_to_be_undone(second, log):
    async def until_success(given, call_next):
        while True:
            with suppress(KeyError):
                return await call_next(given)

    first, repeated = await logs_of([side_by_side, until_success], [KeyError(), second, None, None])
    assert first.startswith("call call")
    assert repeated == log


# -- the second look


@pytest.mark.parametrize("kind", [KeyError, Refused, asyncio.CancelledError, GeneratorExit, KeyboardInterrupt])
async def test_a_refusal_replaces_any_error_that_does_not_end_the_worker(kind):
    async def call(given):
        with suppress(Refused):
            refuse()
        raise kind

    new_slot()
    assert type(await ending_of(catch_refusals(call)(None))) is (NotYet if kind in (KeyError, Refused) else kind)


@pytest.mark.parametrize("is_sure", [False, True])
@pytest.mark.parametrize(("must_check", "loop_answers"), [(False, False), (True, False), (True, True)])
async def test_a_thread_begins_only_if_the_loop_has_checked_its_claims(must_check, loop_answers, is_sure, monkeypatch):
    monkeypatch.setattr(lease_check, "_LOOP_TIMEOUT", 0)
    slot = new_slot()
    slot.mark_preparing()
    slot.pool.checks.needs_claim_check.return_value = must_check
    slot.pool.checks.owns_messages.return_value = is_sure
    slot.task = Mock()
    slot.task.get_loop().call_soon_threadsafe = lambda check: loop_answers and check()
    handler = Mock()
    with suppress(Refused):
        lease_check.with_lease_check_in_thread(handler)(1, tenant=2)
    begins = is_sure and must_check == loop_answers
    assert handler.call_args_list == [((1,), {"tenant": 2})] * begins
    assert (slot.phase, slot.pool.run_claim_check.called) == ("handling" if begins else "refused", loop_answers)
