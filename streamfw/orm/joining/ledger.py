"""Keeps the transactions of several guests apart within one real transaction.

Theory of operation
    A guest takes a savepoint before its first statement. Until the guest has written, it takes a new one whenever
    others have changed something. A commit sends nothing, and a rollback returns to the savepoint. ``begin_nested()``
    is a further *level* with the same rules.

    A rollback to a savepoint undoes everything after it, so the ledger lists the statements of all guests. Every other
    use of the transaction is *foreign*, such as a publish. If a rollback would also undo the work of others, it is left
    out. That is harmless if the guest has not written. Otherwise the ledger has a *refusal*, and the attempt fails.

    Positions are values of `StatementWatch.uses`.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import Final, NamedTuple

from streamfw.contracts.store.watch import Savepoint, StatementWatch
from streamfw.errors import BrokerRefused
from streamfw.orm.effects import Effect
from streamfw.util.user_code import user_place

_PREFIX: Final = "streamfw_joined_"
_MIXED: Final = (
    "a session that has written was rolled back, or closed without a commit. That would also undo what the handler has "
    "done since: a publish, a step of after_commit, or the work of another session. End the session before those, or "
    "publish with using=session"
)
_UNWATCHED: Final = (
    "a session that has written was rolled back, or closed without a commit. That may also undo statements on the "
    "driver's own connection, which the handler has taken. Send those through a session"
)
_LEFT_OPEN: Final = "a session has written, and was still open when its handler ended. Commit it, or roll it back"
_UNDONE: Final = (
    "a rollback to a savepoint has undone the writes of a joined session. Use that session's begin_nested()"
)
_THROUGH_FUNCTION: Final = (
    "{}. The session's call of {} counts as a write. If that only reads, commit the session, or on Postgres declare "
    "the function stable and restart the app"
)


class _Mark(NamedTuple):
    """A savepoint, with the foreign uses and the changes of other guests until then."""

    savepoint: Savepoint
    foreign: int
    changes: int


class _Level:
    mark: _Mark | None = None
    first_write: int | None = None


class Work:
    """One transaction of a guest. It is over when it has no `levels`. `strongest`: of the effects of its statements."""

    def __init__(self) -> None:
        self.levels = [_Level()]
        self.strongest = Effect.READ
        self.changes = 0
        self.place: str | None = None  # of its first write
        self.functions: set[str] = set()  # for which its queries count as writes

    @property
    def has_written(self) -> bool:
        """Whether it has writes that are neither committed nor undone."""
        return bool(self.levels) and self.levels[0].first_write is not None

    def begin_nested(self) -> int:
        """Add a level, and return its depth."""
        self.levels.append(_Level())
        return len(self.levels) - 1


class _Entry(NamedTuple):
    position: int
    work: Work
    effect: Effect

    def is_needed(self) -> bool:
        """Locks and settings are needed only until the end of their guest's transaction."""
        return self.effect >= Effect.UNKNOWN or (self.effect > Effect.READ and bool(self.work.levels))


class _Refusal(NamedTuple):
    position: int
    text: str
    cause: BaseException | None


class Ledger:
    """The work of the guests of one handler. `send` executes a statement that `watch` sees. With `sends_scripts`, it
    also executes several as one, in one round trip.

    - `known_uses`: how many uses and steps of `watch` are not foreign.
    - `is_unwatched`: the handler has the driver's connection, whose statements `watch` does not see.
    """

    def __init__(self, watch: StatementWatch, send: Callable[[str], object], sends_scripts: bool = False) -> None:
        self._watch = watch
        self._sends_scripts = sends_scripts
        self._execute = send
        self._entries: list[_Entry] = []
        self._open: set[Work] = set()
        self._changes = 0
        self._known_rollbacks = len(watch.undone)
        self._refusal: _Refusal | None = None
        self.known_uses = 0
        self.is_unwatched = False

    def prepare(self, work: Work) -> None:
        """Take the savepoint that the next statement of `work` needs, if any."""
        self._open.add(work)
        outdated = [level for level in work.levels if level.first_write is None and not self._is_fresh(work, level)]
        if not outdated:
            return
        for level in outdated:
            level.mark = None
        unused = self._unused_savepoints()
        sql = f"savepoint {_PREFIX}{len(self._watch.savepoints) - len(unused)}"  # few names, so few prepared statements
        if unused:  # Postgres keeps a lock for each savepoint with writes, and has only some thousands
            release = f"release savepoint {unused[-1].name}"
            if self._sends_scripts:
                sql = f"{release}; {sql}"
            else:
                self._send(release)
        foreign = self._foreign()
        self._send(sql)
        for level in outdated:
            level.mark = _Mark(self._watch.savepoints[-1], foreign, self._changes - work.changes)

    def add(self, work: Work, effect: Effect) -> int:
        """Note a statement of `work`, and return its position."""
        position = self.new_position()
        self._open.add(work)
        self._entries.append(_Entry(position, work, effect))
        work.strongest = max(work.strongest, effect)
        if effect > Effect.READ:
            work.changes += 1
            self._changes += 1
        if effect >= Effect.UNKNOWN and work.place is None:
            work.place = user_place()
        for level in work.levels:
            if effect >= Effect.UNKNOWN and level.first_write is None:
                level.first_write = position
        return position

    def note_no_write(self, work: Work, position: int) -> None:
        """Let `work` end without a commit, because its statement at `position` has found no rows to change. The entry
        stays a write, since a trigger may have made one."""
        if self._entries[-1].position != position:
            return  # a listener has run another statement during it
        for level in work.levels:
            if level.first_write == position:
                level.first_write = None

    def end(self, work: Work, depth: int) -> None:
        """Leave the levels from `depth` on. Whatever `undo` has not removed stays."""
        del work.levels[depth:]
        if not work.levels:
            self._open.discard(work)

    def undo(self, work: Work, depth: int) -> None:
        """Undo the statements of one level, or refuse the attempt. This must not hide the error that has caused the
        rollback, so it raises none."""
        level = work.levels[depth]
        mark = level.mark
        has_written = level.first_write is not None
        if self._refusal is not None:
            return
        if mark is None or self._harms_others(work, mark, has_written):
            if has_written:
                self.refuse(_UNWATCHED if self.is_unwatched else _MIXED, self._watch.error, work)
            return
        try:
            self._send(f"rollback to savepoint {mark.savepoint.name}")
        except Exception:  # it is the cause of the refusal now
            return
        self._known_rollbacks += 1
        if mark.foreign != self._foreign():  # another task has added something during the rollback
            self.refuse(_MIXED)
        self.forget(mark.savepoint.uses)

    def forget(self, position: int) -> None:
        """Forget the statements from `position` on, which are undone on purpose."""
        while self._entries and self._entries[-1].position >= position:
            self._entries.pop()
        for work in self._open:
            for level in work.levels:
                if level.first_write is not None and level.first_write >= position:
                    level.first_write = None
                    level.mark = None

    def forgive(self, position: int) -> None:
        """Also forget a refusal, because everything from `position` on is undone."""
        self.forget(position)
        if self._refusal is not None and self._refusal.position >= position:
            self._refusal = None

    def refuse(self, why: str, cause: BaseException | None = None, work: Work | None = None) -> BrokerRefused:
        """Let the attempt fail, even if the handler catches every error. Return the attempt's error."""
        if self._refusal is None:
            place = user_place() if work is None or work.place is None else work.place
            if work is not None and work.functions:
                why = _THROUGH_FUNCTION.format(why, ", ".join(f"{name}()" for name in sorted(work.functions)))
            text = why if place is None else f"{place}: {why}"
            self._refusal = _Refusal(self.new_position(), text, cause)
        return _failure(self._refusal.text)

    def raise_refusal(self) -> None:
        """Raise `BrokerRefused` after `refuse`."""
        if self._refusal is not None:
            raise _failure(self._refusal.text) from self._refusal.cause

    def check_commit(self) -> None:
        """Raise `BrokerRefused` unless the transaction has exactly the writes that its guests have committed."""
        for work in self._open:
            if work.has_written:
                self.refuse(_LEFT_OPEN, work=work)
        self.raise_refusal()
        if len(self._watch.undone) > self._known_rollbacks:
            writes = (entry.position for entry in self._entries if entry.effect >= Effect.UNKNOWN)
            if not all(map(self._watch.stands, writes)):
                raise _failure(_UNDONE)

    def new_position(self) -> int:
        """Return a position that nothing else has."""
        self.known_uses += 1
        self._watch.uses += 1
        return self._watch.uses - 1

    def _foreign(self) -> int:
        return self._watch.uses + len(self._watch.steps) - self.known_uses

    def _is_fresh(self, work: Work, level: _Level) -> bool:
        mark = level.mark
        return mark is not None and self._is_usable(mark) and mark.changes == self._changes - work.changes

    def _is_usable(self, mark: _Mark) -> bool:
        return mark.foreign == self._foreign() and mark.savepoint in self._watch.savepoints

    def _harms_others(self, work: Work, mark: _Mark, has_written: bool) -> bool:
        """A guest that has only read also spares the reads of others, because a view can hide a write."""
        if self.is_unwatched or not self._is_usable(mark):
            return True
        later = takewhile(lambda entry: entry.position >= mark.savepoint.uses, reversed(self._entries))
        return any(entry.work is not work and (entry.is_needed() or not has_written) for entry in later)

    def _unused_savepoints(self) -> list[Savepoint]:
        """Return those that can be released, the newest first."""
        used = {level.mark.savepoint for work in self._open for level in work.levels if level.mark is not None}
        newest_first = reversed(self._watch.savepoints)
        return list(takewhile(lambda one: one.name.startswith(_PREFIX) and one not in used, newest_first))

    def _send(self, sql: str) -> None:
        earlier_error = self._watch.error
        self.known_uses += 1
        try:
            self._execute(sql)
        except BaseException as error:
            self.refuse(
                "a savepoint of a session has failed, or its task was cancelled just then", earlier_error or error
            )
            raise


def _failure(why: str) -> BrokerRefused:
    return BrokerRefused(f"nothing of this attempt is stored: {why}")
