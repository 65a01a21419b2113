"""The one state of a subscriber, with its reason. Health, ``status``, the metrics and the dashboard all show it.

A process knows its handlers (`streamfw.engine.runtime.health.diagnosis`). Without a process, `of_queue` uses the
broker's facts. `of_group` joins both for ``status`` and the dashboard, and `findings` decides what they point out.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from typing import Final, Literal, TypeAlias, get_args

import msgspec

from streamfw.contracts.administration import LogStatus, QueueStatus, RetryingMessage
from streamfw.util.printable import one_line
from streamfw.util.quantities import age, counted, size

State: TypeAlias = Literal[
    "away",
    "blocked",
    "stalled",
    "overdue",
    "stopped",
    "held",
    "retrying",
    "paused",
    "limited",
    "busy",
    "working",
    "idle",
    "standby",
    "unknown",
]
_BY_GRAVITY: Final[tuple[State, ...]] = get_args(State)
STATES: Final = _BY_GRAVITY[:-1]
"""The states of a process, the gravest first. Only a broker's facts can leave a state ``unknown``."""
UNREAD: Final = 300.0
"""Seconds without a sign of a consumer until it counts as gone. Consumers note their presence only now and then."""
SILENT_READER: Final = "the process that read it is silent"
"""The reason of a stopped queue that has no finding of its own, because that of its process names it."""
WITHHELD: Final = "the log of the process has the reason, and so has --process"
"""In a stored report, it replaces a reason that may quote a message of another broker."""


class Diagnosis(msgspec.Struct, frozen=True):
    """A state, and the reason in one line without passwords. `ok` is false if nothing can move. `failing`: the reason
    begins with the error of a message that is tried again. `fails_all`: every message fails in this process.
    `suspect`: the reason names a message that may have killed its process. `in_transition`: the process starts or
    drains."""

    state: State
    reason: str
    ok: bool = True
    failing: bool = False
    fails_all: bool = False
    suspect: bool = False
    in_transition: bool = False


class WaitingRetry(msgspec.Struct, frozen=True, kw_only=True):
    """A message that waits for its next `attempt`, until `due` (seconds since 1970). `error` is its last one, or empty.
    `holds_key`: the later messages of its key wait too."""

    message_id: str
    key: str | None
    attempt: int
    error: str
    due: float
    holds_key: bool = False

    @classmethod
    def of(cls, one: RetryingMessage) -> WaitingRetry:
        """Return the facts of a stored retry, without its body."""
        return cls(**{name: getattr(one, name) for name in cls.__struct_fields__})


def of_retries(retries: Sequence[WaitingRetry], more: bool = False) -> Diagnosis:
    """Describe waiting retries by the one that has failed most often: its error first, and its id last. `more`: there
    may be others."""
    holding = [one for one in retries if one.holds_key]
    worst = max(holding or retries, key=lambda one: (bool(one.error), one.attempt))
    due = f"in {age(left)}" if (left := worst.due - time.time()) > 0 else "now"
    error = f"{one_line(worst.error)}; " if worst.error else ""
    attempt = f"attempt {worst.attempt} is due {due} for message {one_line(worst.message_id)}"
    at_least = "at least " if more else ""
    if not holding:
        waiting = f"{at_least}{counted(len(retries), 'message')} waiting for a retry"
        return Diagnosis("retrying", f"{error}{waiting}; {attempt}", failing=bool(error))
    others = f", as {at_least}{counted(len(holding) - 1, 'other key')}" if holding[1:] else ""
    return Diagnosis("held", f"{error}key {worst.key!r:.200} waits for a retry{others}; {attempt}", failing=bool(error))


def is_unread(queue: QueueStatus) -> bool:
    """Return whether the broker knows that no process reads a queue."""
    if queue.in_work:
        return False
    if queue.consumers is None:
        return (queue.unread or 0.0) > UNREAD
    return queue.consumers == 0


def _stopped(queue: QueueStatus) -> Diagnosis:
    reason = "no process reads it" if is_unread(queue) else "no process has taken one of its messages"
    return Diagnosis("stopped", reason, not queue.waiting)


def _unknown(queue: QueueStatus) -> Diagnosis:
    """A database sees no consumer without a message, and learns only after minutes that a consumer is gone."""
    none_in_work = "none is in work, and " if queue.waiting and queue.in_work == 0 else ""
    last_seen = "" if queue.unread is None else f"; a consumer was last seen {age(queue.unread)} ago"
    return Diagnosis("unknown", f"{none_in_work}the broker does not show whether a process reads it{last_seen}")


def log_backlog(log: LogStatus) -> str:
    """Describe how far a group is behind in the log of a database."""
    of_standby = f", and the standby has not replayed {size(log.unreplayed)} of that" if log.unreplayed else ""
    obstacle = f": {log.obstacle}" if log.obstacle else ""
    behind = f"it is {size(log.behind or 0)} behind in the log{of_standby}{obstacle}"
    if log.rows_to_copy is not None and log.rows is not None:
        return f"its snapshot has about {log.rows_to_copy:,} of {counted(log.rows, 'row')} still to copy, and {behind}"
    return f"its snapshot is unfinished, and {behind}" if log.copying else behind


def _of_log(queue: QueueStatus, log: LogStatus) -> Diagnosis:
    if log.fault or log.gap:
        return Diagnosis("blocked", "; ".join(filter(None, (log.fault, log.gap))), False)
    if queue.paused:
        return Diagnosis("paused", "the group is paused, and its slot keeps the server's log until it is resumed")
    if not queue.consumers:
        return Diagnosis("stopped", "no process reads it", not (log.behind or log.copying))
    if log.obstacle:  # only its reader knows whether that has lasted too long
        return Diagnosis("blocked", log_backlog(log))
    if log.behind or log.copying:
        return Diagnosis("working", log_backlog(log))
    return Diagnosis("idle", "no change waits")


def of_queue(queue: QueueStatus, retries: Sequence[RetryingMessage] = (), more: bool = False) -> Diagnosis:
    """Return the state of a group by what its broker knows. `more`: there may be other retries."""
    if queue.log is not None:
        return _of_log(queue, queue.log)
    if queue.paused:
        return Diagnosis("paused", "the queue is paused until it is resumed")
    if is_unread(queue):
        return _stopped(queue)
    if retries:
        return of_retries([WaitingRetry.of(one) for one in retries], more)
    if queue.consumers is None and not queue.in_work:
        return _unknown(queue)
    if queue.in_work or queue.waiting:
        in_work = "" if queue.in_work is None else f", {queue.in_work:,} in work"
        return Diagnosis("working", f"{counted(queue.waiting or 0, 'message')} waiting{in_work}")
    if queue.waiting is None:
        return Diagnosis("idle", "the broker does not count what waits")
    return Diagnosis("idle", "no message waits")


def of_group(
    queue: QueueStatus,
    retries: Sequence[RetryingMessage] = (),
    more: bool = False,
    of_processes: Sequence[Diagnosis] = (),
    left_behind: bool = False,
    of_claims: Diagnosis | None = None,
    may_be_paused: bool = False,
    has_silent_reader: bool = False,
) -> Diagnosis:
    """Return the state of a group by what its broker and its processes know. `left_behind`: see that module.
    `of_claims`: what the messages in work show, which counts only if nothing else knows of the retry.
    `may_be_paused`: the pauses cannot be read. `has_silent_reader`: the last report of a silent process names it."""
    of_broker = _stopped(queue) if left_behind else of_queue(queue, retries, more)
    if may_be_paused and of_broker.state == "stopped" and not left_behind:
        of_broker = Diagnosis("unknown", "no process reads it; it may be paused, but the store cannot be read")
    elif has_silent_reader and not (of_processes or left_behind) and _shows_no_reader(queue, of_broker):
        of_broker = Diagnosis("stopped", SILENT_READER, of_broker.ok and not (queue.waiting or queue.in_work))
    found = _with_cause(_joined(of_broker, of_processes), of_broker, queue.log)
    if of_claims is not None and found.state == "working" and not found.suspect:
        found = of_claims
    if not queue.crashes or found.suspect:
        return found
    crashes = f"message {one_line(queue.crashed)} was in work during {queue.crashes} crashes"
    return msgspec.structs.replace(found, reason=f"{crashes}; {found.reason}", suspect=True)


def _shows_no_reader(queue: QueueStatus, of_broker: Diagnosis) -> bool:
    """The messages of a killed process may still count as in work, or wait for a retry."""
    if of_broker.state in ("paused", "blocked"):
        return False
    return not queue.consumers


def _joined(of_broker: Diagnosis, of_processes: Sequence[Diagnosis]) -> Diagnosis:
    if not of_processes:
        return of_broker
    reported = of_replicas(of_processes)
    if of_broker.state == "stopped":  # a process that reports knows better
        return reported
    if is_in_transition(reported):  # processes that were not asked may do the work
        return of_broker
    if of_broker.state == "unknown":
        return reported
    return gravest([reported, of_broker])


def _with_cause(found: Diagnosis, of_broker: Diagnosis, log: LogStatus | None) -> Diagnosis:
    """Add a cause that the broker knows, if the report of a process would hide it."""
    cause = ""
    if log is not None and not found.ok and (log.fault or log.unreplayed):
        cause = log.fault or log_backlog(log)
    elif (of_broker.failing or of_broker.state == "blocked") and found.reason.startswith(WITHHELD):
        cause = of_broker.reason
    if found is of_broker or cause in found.reason:
        return found
    return msgspec.structs.replace(found, reason=f"{found.reason}; {cause}")


def of_outbox_in_outage(url: str) -> Diagnosis:
    """Return the state of an outbox with messages for a broker that cannot be read."""
    return Diagnosis("away", f"its messages wait for {url}, which cannot be read", False)


def is_in_transition(found: Diagnosis) -> bool:
    """Return whether its process starts or drains. An earlier release tells that only in the reason."""
    return found.in_transition or (found.state == "stopped" and found.reason in ("starting", "draining"))


def of_replicas(found: Sequence[Diagnosis]) -> Diagnosis:
    """Return the state of a subscriber over its processes. Those that start, drain, pause or have stopped count only if
    no other one takes messages."""
    settled = [one for one in found if not is_in_transition(one)]
    active = [one for one in settled if one.state not in ("paused", "stopped")]
    worst = gravest(active or settled or found)
    healthy = sum(one.ok for one in active)
    if worst.ok or not healthy:
        return worst
    return msgspec.structs.replace(worst, reason=f"{worst.reason}; {healthy} of {len(found)} processes can work")


def gravest(found: Iterable[Diagnosis]) -> Diagnosis:
    """Return the diagnosis that needs attention first, of several processes or of a process and its broker."""

    def gravity(one: Diagnosis) -> tuple[bool, bool, int, bool, bool]:
        return one.ok, not one.suspect, _BY_GRAVITY.index(one.state), not one.fails_all, not one.failing

    return min(found, key=gravity)
