"""A model of docs/handlers/outcomes.md, and of the rarer rules in the docstring of `streamfw.outcome`. It follows
those texts, and never the code.

The manual leaves three choices to streamfw: which messages form a batch, which share a commit, and whether a repeated
call restarts its delivery. The model reads these from the recorded deliveries, and predicts everything else.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from .programs import (
    MISTAKES,
    OUTAGES,
    OUTCOMES,
    OWN_ANSWERS,
    PLAIN,
    REFUSALS,
    UNFIT,
    Answer,
    Order,
    Program,
    act_of,
    is_filtered,
    leading,
)

KINDS = {"RetryAfter": "Retry", "Refused": "DeadLetter"}
_RETRIES = ("Retry", "RetryAfter", "Refused")
DISCARDS = ("acked", "dropped")
COMES_AGAIN = ("retry", "retry alone", "again", "again alone")  # only a retry uses an attempt
SUCCESSES = (None, "value", "Ack")
ROLLED_BACK = "RolledBack"  # the answer if middleware has acknowledged a failed call in a transaction
JOB_STATES = {"succeeded": "done", "acked": "done", "dropped": "dropped", "dead": "dead"}


@dataclass
class Delivery:
    """One run of the middleware and the handler, as it was recorded."""

    attempts: dict[int, int]  # by the number of each order
    calls: list[list[int]] = field(default_factory=list)
    is_original: bool = True
    committed: bool = False  # recorded only for shared commits


class Result(NamedTuple):
    answer: Answer | dict[Order, Answer] = None
    raised: bool = False
    removed: frozenset[Order] = frozenset()  # by `without` or the inbox, so the answer is not theirs
    is_plain: bool = False  # a value that does not fit its batch


class Disagreement(AssertionError):
    """The run differs from the manual."""


class Restart(Exception):
    """streamfw handles the whole message again, to undo a failed call."""


def require(condition: object, text: str) -> None:
    if not condition:
        raise Disagreement(text)


def outcome_of(answer: Answer, program: Program) -> str:
    rules = program.rules
    if isinstance(answer, tuple):
        return _outcome_of_group(answer, program)
    if answer in OUTCOMES:
        return answer
    if answer == ROLLED_BACK:
        return "Ack"

    types = [answer]
    if answer in ("KeyError", "IndexError"):
        types.append("LookupError")
    if answer not in [*UNFIT, *OUTAGES, "SystemExit"]:
        types.append("Exception")
    for error, outcome in rules.items():
        if error in types:
            return outcome

    if answer in UNFIT:
        return "DeadLetter"
    if answer in OUTAGES:
        return "Uncounted"
    return "Refused" if answer in REFUSALS else "Retry"


def _outcome_of_group(members: tuple, program: Program) -> str:
    rules = program.rules
    leaves = _leaves(members)
    if "ExceptionGroup" in rules and not set(leaves) <= set(OUTAGES):
        return rules["ExceptionGroup"]
    if set(leaves) == {"Ack"}:  # an error, because the writes would be lost
        return rules.get("Exception", "Retry")
    outcomes = [outcome_of(member, program) for member in leaves]
    if len({KINDS.get(outcome, outcome) for outcome in outcomes}) == 1:
        return outcomes[0]
    if set(leaves) <= set(OUTAGES):
        return "Uncounted"
    return rules.get("Exception", "Refused" if set(leaves) & set(REFUSALS) else "Retry")


def unfit_rejections(program: Program) -> set[int]:
    """Return the orders that do not fit the handler, and that only the rule for `Exception` keeps from deletion."""
    if program.dead_letters or program.rules.get("Exception") != "Reject":
        return set()
    return {order.number for order in program.orders if order.unfit and order.unfit not in program.rules}


def _leaves(answer: Answer) -> list[str]:
    return [leaf for member in answer for leaf in _leaves(member)] if isinstance(answer, tuple) else [answer]


class Model:
    def __init__(self, program: Program, has_store: bool) -> None:
        self.program = program
        self.marks_in_transaction = program.transaction and (has_store or program.inbox_mode in (None, "transactional"))
        self.waiting = dict.fromkeys(program.orders, 1)  # with the number of the next attempt
        self.alone = set()
        self.marks = set()
        self.refundable = []  # the letters of messages that had not committed before
        self.calls = Counter()
        self.failed_afterwards = set()
        self.effects = []

    # The verdict

    def end_of(self, order: Order, answer: Answer) -> str:
        """Apply the table to one message."""
        if answer in SUCCESSES:
            return "succeeded"
        match outcome_of(answer, self.program):
            case "Ack":
                return "acked"
            case "Drop":
                return "dropped"
            case "Uncounted":
                return "again"
            case "Retry" | "RetryAfter" if self.has_attempts_left(order):
                return "retry"
        return "dead" if self.program.dead_letters else "dropped"

    def has_attempts_left(self, order: Order) -> bool:
        return self.waiting[order] != self.program.attempts

    def verdict(self, orders: list[Order], result: Result) -> dict[Order, str]:
        if isinstance(result.answer, dict):
            ends = self.by_own_answers(orders, result.answer)
        else:
            kept = [order for order in orders if order not in result.removed]
            if self.program.transaction or result.is_plain:
                kept = orders
            ends = self.by_own_answers(orders, dict.fromkeys(kept, result.answer))
            if len(kept) > 1:
                is_error = result.answer not in OUTCOMES
                only_uses_attempts = outcome_of(result.answer, self.program) in _RETRIES
                may_run_twice = bool(self.program.transaction) or self.program.attempts != 1
                protected = is_error and (may_run_twice or not only_uses_attempts)
                ends |= self.by_one_answer(kept, result.answer, protected)
        return self.in_key_order(orders, ends)

    def in_key_order(self, orders: list[Order], ends: dict[Order, str]) -> dict[Order, str]:
        waiting_keys = set()
        for order in orders:
            if order.key in waiting_keys:
                ends[order] = "again alone" if "alone" in ends[order] else "again"
            elif self.program.ordered and ends[order] in COMES_AGAIN:
                waiting_keys.add(order.key)
        return ends

    def by_own_answers(self, orders: list[Order], answers: dict[Order, Answer]) -> dict[Order, str]:
        ends = {order: self.end_of(order, answers.get(order)) for order in orders}
        failed = [order for order in orders if ends[order] != "succeeded"]
        if not failed or not self.program.transaction:
            return ends
        if ends[failed[0]] in DISCARDS:
            return {order: ends[order] if order in failed else "again" for order in orders}
        others = [order for order in orders if order != failed[0]]
        return ends | self.by_one_answer(others, answers[failed[0]], protected=True)

    def by_one_answer(self, orders: list[Order], answer: Answer, protected: bool) -> dict[Order, str]:
        """Apply an answer that may be another's fault. `protected` messages run alone before they are discarded."""
        ends = {order: self.end_of(order, answer) for order in orders}
        if outcome_of(answer, self.program) == "Refused":
            ends |= {order: "retry alone" for order in orders if self.has_attempts_left(order)}
        if protected:
            ends |= {order: "again alone" for order in orders if ends[order] in DISCARDS}
        return ends

    def successes(self, orders: list[Order], result: Result) -> list[Order]:
        return [order for order, end in self.verdict(orders, result).items() if end == "succeeded"]

    # The deliveries

    def replay(self, deliveries: list[Delivery]) -> list[tuple]:
        """Check that each delivery was due, and return the effects that must remain."""
        self.end_unseen_orders()
        by_number = {order.number: order for order in self.program.orders}
        before_rollback = None
        for index, delivery in enumerate(deliveries):
            orders = [by_number[number] for number in delivery.attempts]
            self.check_due(orders, delivery)
            is_repeated = any(later.attempts == delivery.attempts for later in deliveries[index + 1 :])
            run = Run(self, orders, delivery, is_repeated)
            is_undone = self.may_share(orders[0]) and is_repeated and not delivery.committed
            repeats_anyway = run.ends[orders[0]] == "again" and not before_rollback
            if not is_undone or repeats_anyway:
                require(not before_rollback, f"a shared transaction has ended wrongly: at {delivery}")
                self.settle(run)
                continue

            before_rollback = before_rollback or (dict(self.waiting), set(self.marks))
            if run.commits:
                del self.waiting[orders[0]]
                self.marks |= {order.identity for order in run.marked}
            else:
                self.waiting, self.marks = before_rollback
                self.alone.add(orders[0])
                before_rollback = None
        require(not self.waiting, f"messages did not come again: {[order.number for order in self.waiting]}")
        return self.effects

    def has_committed(self, order: Order) -> bool:
        return bool(self.marks_in_transaction) and order.identity in self.marks

    def may_share(self, order: Order) -> bool:
        return self.program.shared_commit and order not in self.alone and self.waiting[order] == 1

    def end_unseen_orders(self) -> None:
        """Only the middleware of a single message sees one that does not fit the handler."""
        if self.program.is_watched and not self.program.batch:
            return
        for order in self.program.orders:
            while order.unfit and order in self.waiting:
                self.apply(order, self.end_of(order, order.unfit))

    def check_due(self, orders: list[Order], delivery: Delivery) -> None:
        require(delivery.is_original, f"the body, key or headers have changed: {delivery}")
        for index, order in enumerate(orders):
            where = f"{order.number} in {delivery}"
            require(order in self.waiting, f"a message that has ended came again: {where}")
            require(delivery.attempts[order.number] == self.waiting[order], f"wrong attempt: {where}")
            require(order not in self.alone or len(orders) == 1, f"a message did not run alone: {where}")
            earlier = {other for other in self.waiting if other.key == order.key and other.number < order.number}
            require(not self.program.ordered or earlier <= set(orders[:index]), f"a message overtook: {where}")

    def settle(self, run: Run) -> None:
        if run.commits or not self.program.transaction:
            self.effects += run.writes
        for order, end in run.ends.items():
            if end == "succeeded" and order in run.marked:
                self.marks.add(order.identity)
            self.apply(order, end, "value" if run.result.answer == "value" else None)

    def apply(self, order: Order, end: str, value: str | None = None) -> None:
        self.alone.discard(order)
        if "alone" in end:
            self.alone.add(order)
        if "retry" in end:
            self.waiting[order] += 1
        if end in COMES_AGAIN:
            return

        del self.waiting[order]
        self.effects.append(("counted", JOB_STATES[end]))
        if end == "dead":
            if not self.has_committed(order):
                self.refundable.append(order)
            self.effects.append(("dead letter", order.number, self.program.body(order), order.key, "original"))
        if self.program.jobs:
            self.effects.append(("job", order.number, JOB_STATES[end], value))


class Run:
    """Predicts the way of one delivery through the middleware and the handler."""

    def __init__(self, model: Model, orders: list[Order], delivery: Delivery, is_repeated: bool) -> None:
        self.model = model
        self.program = model.program
        self.delivery = delivery
        self.is_repeated = is_repeated
        self.calls = []
        self.writes = []
        self.marked = set()
        self.undone = set()  # a provider has rolled them back for another's failure
        try:
            self.result = self.through(self.program.layers, orders)
        except Restart:
            self.result = Result("Uncounted")
        require(self.calls == delivery.calls, f"wrong calls of the handler: expected {self.calls} in {delivery}")
        self.ends = model.verdict(orders, self.result)
        if undone := self.undone.intersection(model.successes(orders, self.result)):
            again = orders if self.program.transaction else undone
            self.ends = model.in_key_order(orders, self.ends | dict.fromkeys(again, "again alone"))
        self.commits = set(self.ends.values()) == {"succeeded"}

    def through(self, layers: list[str], orders: list[Order]) -> Result:
        if not orders:
            return Result()
        if not layers:
            return self.handler(orders)

        layer, *inner = layers
        given = frozenset(orders)
        if layer == "filters":
            orders = [order for order in orders if not is_filtered(order.number)]
        if layer == "inbox":
            orders = [order for order in orders if order.identity not in self.model.marks]
        result = self.through(inner, orders)
        result = result._replace(removed=result.removed | given.difference(orders))

        match layer:
            case "inbox":
                self.marked = orders if self.model.marks_in_transaction else self.model.successes(orders, result)
            case "swallows" if result.raised:
                # An exception with which messages can succeed is returned. Any other one is raised again.
                may_succeed = result.answer == "Ack" or isinstance(result.answer, dict)
                return result._replace(raised=not may_succeed and not self.is_partial(result))
            case "acknowledges" if result.raised:
                return self.acknowledged(orders, result)
            case "repeats" if result.raised:
                if self.program.transaction and not self.model.successes(orders, result):
                    self.undo()
                return self.through(inner, orders)
            case "fails" if not result.raised and orders[0] not in self.model.failed_afterwards:
                self.model.failed_afterwards.update(orders)
                return Result("ValueError", raised=True)
        return result

    def is_partial(self, result: Result) -> bool:
        """Return whether an error of a reduced batch has become a `PartialFailure` of the remaining messages."""
        return bool(result.removed) and not self.program.transaction

    def acknowledged(self, orders: list[Order], result: Result) -> Result:
        """Return the result after middleware has answered with `Ack`. A failed call's transaction never commits."""
        answers = result.answer if isinstance(result.answer, dict) else dict.fromkeys(orders, result.answer)
        failed = [order for order in orders if answers.get(order) not in SUCCESSES]
        if not failed or not self.program.transaction:
            return Result("Ack")
        return Result(dict.fromkeys(failed, ROLLED_BACK))

    def undo(self) -> None:
        """Undo a failed call before its repetition."""
        self.writes.clear()
        if self.calls == self.delivery.calls and (self.calls or self.is_repeated):
            raise Restart

    def handler(self, orders: list[Order]) -> Result:
        if orders[0].unfit:
            return Result(orders[0].unfit, raised=True)
        self.calls.append([order.number for order in orders])

        tokens = [f"{order.number}.{self.model.calls[order]}" for order in orders]
        result = self.result_of(orders)
        self.model.calls.update(orders)

        successes = self.model.successes(orders, result)
        if self.program.provider and result.answer == "Ack":
            result = result._replace(raised=False)
        if self.program.transaction == "sqlalchemy" and successes:
            result = result._replace(raised=False)
        if self.program.provider and (successes or (result.is_plain and self.program.is_watched)):
            self.model.effects += [("provided", token) for token in tokens]
        self.undone.difference_update(orders)
        if self.program.provider and not successes and isinstance(result.answer, dict):
            self.undone.update(order for order in orders if result.answer[order] in (None, "Ack"))
        self.writes += self.writes_of(tokens, result)
        return result

    def result_of(self, orders: list[Order]) -> Result:
        acts = [act_of(order, self.model.calls[order]) for order in orders]
        spelling, answer = leading(acts)
        if spelling in OWN_ANSWERS:
            answer = {order: act.answer for order, act in zip(orders, acts, strict=True)}
        if spelling in MISTAKES:
            answer = "IndexError" if "outside" in spelling else "another error"
        return Result(answer, raised=spelling.startswith("raise"), is_plain=spelling in PLAIN)

    def writes_of(self, tokens: list[str], result: Result) -> list[tuple]:
        writes = [("published", " ".join(tokens))]
        if self.program.transaction:
            writes += [("row", token) for token in tokens]
        if not self.program.blocking:
            writes.append(("step", " ".join(tokens)))
        if self.program.publishes and result.answer == "value":
            writes.append(("published", "value"))
        return writes
