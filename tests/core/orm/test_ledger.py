"""The savepoints that joined sessions cause, and when their attempt is refused."""

from collections import defaultdict

import pytest

from streamfw.contracts.store.watch import StatementWatch
from streamfw.errors import BrokerRefused
from streamfw.orm.joining.ledger import GuestTransaction, SavepointLedger
from streamfw.orm.statement_effects import Effect

MIXED = "would also undo"
OPEN = "still open"


class Handler:
    """Plays steps such as "a write", of the session "a". `sent` has "+0", "-0" and "<0" for taking, releasing and
    rolling back to the savepoint 0."""

    def __init__(self):
        self.watch = StatementWatch()
        self.ledger = SavepointLedger(self.watch, self.send)
        self.sessions = defaultdict(GuestTransaction)
        self.sent = []
        self.meanwhile = bool

    def send(self, sql):
        with self.watch.statement(sql):
            self.meanwhile()
        self.sent.append({"savepoint": "+", "release": "-", "rollback": "<"}[sql.split()[0]] + sql[-1])

    def play(self, steps):
        for step in steps.split(", "):
            match step.split():
                case ["publish"]:
                    self.watch.use()
                case ["step"]:
                    self.watch.steps.append((print, None))
                case ["call"]:
                    self.call = self.ledger.new_sequence_number()
                case ["forgive"]:
                    self.ledger.forget_all_since(self.call)
                case ["savepoint" | "rollback", *_]:
                    self.send(step)
                case [name, action]:
                    self.act(self.sessions[name], action)

    def act(self, work, action):
        if action == "nest":
            work.begin_nested()
        elif action in ("commit", "undo"):
            if action == "undo":
                self.ledger.undo(work, len(work.levels) - 1)
            self.ledger.end_levels(work, len(work.levels) - 1)
        else:
            self.ledger.ensure_savepoint(work)
            sequence_number = self.ledger.record_statement(
                work, Effect.WRITE if action == "miss" else Effect[action.upper()]
            )
            if action == "miss":  # an update that finds no row
                self.ledger.record_no_rows_changed(work, sequence_number)


@pytest.mark.parametrize(
    ("steps", "sent", "refusal"),
    [
        ("a read, a lock, a read, a write, a write, a commit", "+0", None),
        ("a read, b read, a write, a undo", "+0 +1 <0", None),
        ("a read, b read, a undo", "+0 +1", None),
        ("a lock, b write, b commit, a read, a write, a undo", "+0 +1 -0 +0 <0", None),
        ("a nest, a read, publish, a write, a undo, a undo", "+0 -0 +0 <0", None),
        ("a write, a nest, a write, a undo, a commit", "+0 +1 <1", None),
        ("a write, a nest, a write, a undo", "+0 +1 <1", OPEN),
        ("a nest, a write, a undo, publish, a undo", "+0 <0", None),
        ("a nest, a write, publish, a undo, a undo", "+0", MIXED),
        ("a write, step, a undo, b write, b undo", "+0 -0 +0", MIXED),
        ("a write, b lock, a undo", "+0 +1", MIXED),
        ("a write, b lock, b commit, a undo", "+0 +1 <0", None),
        ("a write, b write, b write, b undo, a undo", "+0 +1 <1 <0", None),
        ("a write, b read, a undo, b write, b undo", "+0 +1 <0 -0 +0 <0", None),
        ("a lock, b read, a undo, b undo", "+0 +1 <1", None),
        ("a nest, a miss, publish, a undo, a undo", "+0", None),
        ("a write, a miss", "+0", OPEN),
        ("a read, b read, c read, d unknown", "+0 +1 +2 +3", OPEN),
        ("call, a write, b nest, b write, c write, publish, c undo, forgive, b undo", "+0 +1 +2", None),
        ("a write, publish, a undo, call, forgive", "+0", MIXED),
        ("savepoint x, a write, a commit, rollback to x", "+x +1 <x", "has undone the writes"),
        ("a write, a commit, savepoint x, b lock, rollback to x", "+0 +x +2 <x", None),
    ],
)
def test_the_savepoints_and_the_verdict(steps, sent, refusal):
    handler = Handler()
    handler.play(steps)
    assert " ".join(handler.sent) == sent
    if refusal is None:
        handler.ledger.check_commit()
    else:
        with pytest.raises(BrokerRefused, match=refusal):
            handler.ledger.check_commit()


@pytest.mark.parametrize("ending", ["a read", "publish, a undo"])
def test_a_refusal_names_the_first_write_of_its_session(ending, monkeypatch):
    handler = Handler()
    for line, steps in enumerate(["a read", "a write", "a write", ending]):
        monkeypatch.setattr("streamfw.orm.joining.ledger.user_code_location", lambda line=line: f"shop.py:{line}")
        handler.play(steps)
    with pytest.raises(BrokerRefused, match=r"stored: shop\.py:1: "):
        handler.ledger.check_commit()


def test_a_publish_during_a_rollback_fails_the_attempt():
    handler = Handler()
    handler.play("a write")
    handler.meanwhile = handler.watch.use
    handler.play("a undo")
    with pytest.raises(BrokerRefused, match=MIXED):
        handler.ledger.check_commit()


@pytest.mark.parametrize("earlier", [None, KeyError()])
def test_a_failed_rollback_fails_the_attempt_with_the_first_error(earlier):
    handler = Handler()
    handler.play("a write")
    handler.watch.error = earlier
    handler.meanwhile = [].pop
    handler.play("a undo")
    with pytest.raises(IndexError):
        handler.play("b read")
    with pytest.raises(BrokerRefused, match=r"test_ledger.*a savepoint of a session has failed") as raised:
        handler.ledger.check_commit()
    assert isinstance(raised.value.__cause__, KeyError if earlier else IndexError)
