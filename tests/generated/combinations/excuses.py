"""The documented causes of a repeat or an overlap. Each excuses the messages that were in flight at one moment."""

import math
import re
from collections import Counter
from itertools import pairwise
from typing import NamedTuple

from .ledger import DRAIN, LATE, MAIN_GROUP, OTHER_GROUP, REBALANCE, SHORT, TIMEOUT

_WARNING = 30
_MARKING = 0.5  # seconds from a handler's last line until the store knows of its success
_CONSUMER_TIMEOUT = re.compile(r"delivery acknowledgement on channel \d+ timed out|server's consumer_timeout")


class Moment(NamedTuple):
    """A fault from the place `at` to `until`. The outcomes before the place `since` were stored by then.

    `replica`: whose handlers it concerns, or None for all. `handlers`: it concerns them, and not only senders.
    """

    cause: str
    since: int
    at: int
    until: float
    replica: str | None = None
    handlers: bool = True

    @property
    def end(self):
        """The place until which it can interrupt a sender."""
        return self.at if self.until == math.inf else self.until

    def hits(self, call):
        """Return whether this call may have lost its lease or session."""
        return self.handlers and self.replica in (None, call.replica) and call.place < self.until

    def may_repeat(self, call, earlier, later):
        """Return whether the message of `call` may have the success `later` after `earlier`."""
        return self.hits(call) and self.surrounds(earlier, later)

    def surrounds(self, earlier, later):
        return self.since < earlier.place and self.at < later.place


def is_resent(case):
    """databases/tracked-messages.md: a tracked message is sent again after `again`. Only here is `again` short."""
    return case.outbox == "tracked" and case.crashes


def gets_every_copy(case, group):
    """tracked-messages.md: only one group of a name has `Tracked`, so only that one knows what it has finished."""
    return is_resent(case) and group == LATE


def original_may_be_lost(case, ledger, item):
    """tracked-messages.md: a copy comes in no order if its original never reached the broker.

    That needs a sender that was killed, or that lost its broker, while the original was on its way.
    """
    if not is_resent(case):
        return False
    published, begun = ledger.by_item("publishing")[item][0], ledger.by_item("begin").get(item)
    for moment in moments(case, ledger):
        # A handler publishes the item at some time before it arrives, and the other app at once.
        if case.publisher == "handler" and item.app == MAIN_GROUP:
            on_its_way = published.place < moment.end and (not begun or moment.at < begun[0].place)
        else:
            on_its_way = moment.replica is None and moment.since < published.place < moment.end
        if on_its_way:
            return True
    return False


def settles_in_its_transaction(case):
    """transactions.md: the handler's transaction is one of the broker's own database, and ends the message too."""
    return case.transaction == "own" and case.in_sql and case.source != "wal" and case.queue != "shared"


def _has_inbox(case, group):
    """databases/inbox.md: the group has its own inbox, or the one that its transaction brings."""
    return case.inbox != "none" or (case.requires_inbox and group != OTHER_GROUP)


def gives_way_to_a_duplicate(case, ledger, item, other):
    """unique-messages.md: a lost advisory lock leaves no trace, so `other` seems to wait although it was handled.

    The unique `item` then gives way to it, and the inbox skips it.
    """
    if case.source != "advisory" or not _has_inbox(case, MAIN_GROUP) or settles_in_its_transaction(case):
        return False
    begun = ledger.by_item("begin", MAIN_GROUP).get(other)
    handled = ledger.by_item("handled", MAIN_GROUP).get(other)
    if not begun or not handled or other.number > item.number:
        return False
    published = ledger.by_item("committing")[item][0]
    for moment in moments(case, ledger):
        is_back_in_queue = moment.hits(begun[-1]) and moment.since < handled[-1].place
        if not is_back_in_queue or published.place >= moment.until:
            continue
        if not _key_moved_on(case, ledger, item, other, moment):
            return True
    return False


def _key_moved_on(case, ledger, item, duplicate, moment):
    """Return whether a message of the item's key, behind the `duplicate`, began before the item's publish."""
    committing = ledger.by_item("committing")
    for earlier, calls in ledger.by_item("begin", MAIN_GROUP).items():
        if earlier == duplicate or earlier.key != item.key or earlier not in committing:
            continue
        if case.order == "none" and committing[earlier][0].place < moment.at:
            continue  # it may have waited ahead of the duplicate
        if moment.at < calls[0].place < committing[item][0].place:
            return True
    return False


def was_rolled_back(ledger, item, run):
    """databases/transactions.md: this success was undone before the item's next one."""
    undone = ledger.by_item("rolled back", run.group).get(item)
    if not undone:
        return False
    later = (one.place for one in ledger.by_item("handled", run.group)[item] if one.place > run.place)
    again = next(later, 0)
    return any(run.place < one.place < again for one in undone)


def ends_of_calls(ledger):
    """Return the place at which each call has ended, by itself or with its process."""
    ends = {entry.call: entry.place for entry in ledger.of("end")}
    gone = {entry.replica: entry.place for entry in ledger.of("killed") + ledger.of("drained")}
    cancelled = {entry.items[0]: entry.place for entry in ledger.of("cancelled")}
    found = {}
    for call in ledger.of("begin"):
        end = ends.get(call.call, math.inf)
        if call.count and end == math.inf:  # a child process that is killed notes no end
            end = cancelled.get(call.items[0], end)
        found[call.call] = min(end, gone.get(call.replica, math.inf))
    return found


def _call_of(ledger, run):
    calls = [call for call in ledger.of("begin", run.group) if call.call == run.call and call.place < run.place]
    return calls[-1] if calls else run


def _stalls(ledger, start, end):
    """Return the seconds for which the machine has stalled between two times."""
    return sum(
        one.count / 1000 for one in ledger.of("stalled") if start < one.time and one.time - one.count / 1000 < end
    )


def _settled_before(ledger, entry):
    """Return the last place whose outcomes were stored before this entry."""
    blocks = list(zip(ledger.of("blocked"), ledger.of("unblocked"), strict=False))
    since = 0
    for start, end in zip(ledger.of("settling"), ledger.of("settled"), strict=False):
        blocked = any(first.place < end.place and start.place < last.place for first, last in blocks)
        if end.place < entry.place and not blocked and _stalls(ledger, start.time, end.time) < 0.3:
            since = start.place
    return since


def _place_at(ledger, time):
    return max((one.place for one in ledger.of("health") if one.time < time), default=0)


def needs_a_session(case):
    """guarantees.md: a transaction, a lock and a reader of the log end with their connection."""
    return case.in_sql or case.locks_rows or case.source in ("advisory", "wal")


def _ends_a_session(case, event):
    """Return whether this event resets a connection with which a handler's message goes back to the broker."""
    if event in ("silent", "full"):
        return False
    on_a_channel = case.source in ("rabbit", "stream") and event in ("lost", "refusal")
    return needs_a_session(case) or on_a_channel or (case.in_kafka and event == "lost")


def moments(case, ledger):
    """Return the moments at which a message may be repeated. guarantees.md, "Duplicates"."""
    found = []

    def add(cause, start, until, **facts):
        found.append(Moment(cause, _settled_before(ledger, start), start.place, until, **facts))

    for kill in ledger.of("killed"):
        add("its process was killed", kill, math.inf, replica=kill.replica)
    ends = [one.place for one in ledger.of("recovered")] + [math.inf]
    for away, end in zip(ledger.of("away"), ends, strict=False):
        if away.text in ("outage", "cutoff"):
            add("its lease ended in an outage", away, end, replica=away.replica or None)
        else:
            add(
                "its session was cut",
                away,
                end,
                replica=away.replica or None,
                handlers=_ends_a_session(case, away.text),
            )
    if case.pace == "slow":
        for start, end in zip(ledger.of("blocked"), ledger.of("unblocked"), strict=False):
            # Places in time come from the checks of health, and there are none during a silent outage.
            next_check = next((one.place for one in ledger.of("health") if one.place > end.place), end.place)
            late_calls = [call.place for call in ledger.of("begin") if call.time >= end.time + SHORT]
            until = max(_place_at(ledger, end.time + SHORT), min([next_check, *late_calls]))
            add("its process was blocked past its lease", start, until, replica=start.replica)
    if case.has("timeout"):
        found += _timeouts(ledger)
    if case.crashes or case.pace == "slow":  # a scaled timer also expires on a busy machine, and the app warns of that
        for line in ledger.of("log"):
            if line.count >= _WARNING and _stalls(ledger, line.time - 2 * SHORT, line.time) >= SHORT / 4:
                start = _place_at(ledger, line.time - 2 * SHORT)
                found.append(Moment("the machine stalled", start, start, line.place, line.replica or None))
    return found


def _timeouts(ledger):
    cause = "the server's timeout ended its session"
    ends = {entry.call: entry for entry in ledger.of("end")}
    for call in ledger.of("begin"):  # Postgres: a transaction was idle for this long
        if call.call not in ends or ends[call.call].time - call.time > TIMEOUT * 0.9:
            until = ends[call.call].place if call.call in ends else math.inf
            yield Moment(cause, _settled_before(ledger, call), call.place, until, call.replica)
    for line in ledger.of("log"):  # RabbitMQ: a message of the channel was unsettled for this long
        if _CONSUMER_TIMEOUT.search(line.text):
            start = _place_at(ledger, line.time - TIMEOUT)
            yield Moment(cause, start, start, line.place, line.replica or None)


def _outlasts_the_drain(case, ledger, call, time):
    """operating/stopping.md: the drain gives up a handler, and its message goes to another process."""
    stops = [stop for stop in ledger.of("stopping", MAIN_GROUP) if stop.replica == call.replica]
    return case.pace == "slow" and any(time - stop.time > DRAIN * 0.9 for stop in stops)


def _outlasts_a_rebalance(case, ledger, call, other):
    """brokers/features.md, "long handlers": a Kafka handler loses its partition after `rebalance_drain`."""
    if (case.source, case.pace) != ("kafka", "slow") or other.time - call.time <= REBALANCE:
        return False
    changes = ledger.of("starting", MAIN_GROUP)[1:] + ledger.of("stopping", MAIN_GROUP)
    return any(one.place < other.place for one in changes)


def _just_unblocked(ledger, item, entry):
    """Return the replicas whose block began after the item's publish, and ended in the second before `entry`."""
    published = ledger.by_item("publishing").get(item, [entry])[0]
    blocks = zip(ledger.of("blocked"), ledger.of("unblocked"), strict=False)
    return {start.replica for start, end in blocks if published.place < start.place and 0 <= entry.time - end.time < 1}


def _was_sent_through_a_block(case, ledger, item, run):
    """Return whether this may be the copy of a blocked relay, whose publish was under way."""
    if case.pace != "slow" or not case.relayed:
        return False
    return bool(_just_unblocked(ledger, item, run))


def outlasted(case, ledger, call, other):
    """guarantees.md: a thread or blocked process that outlasts its lease or session may run beside `other`."""
    if case.handler == "def" and _outlasts_the_drain(case, ledger, call, other.time):
        return True
    if (case.handler, case.order) == ("def", "none") and _outlasts_a_rebalance(case, ledger, call, other):
        return True
    for moment in moments(case, ledger):
        unstoppable = case.handler == "def" or "blocked" in moment.cause or "stalled" in moment.cause
        if (
            unstoppable
            and moment.hits(call)
            and moment.at < other.place
            and moment.at < ends_of_calls(ledger)[call.call]
        ):
            return True
    return False


def may_be_interrupted(case, ledger, call, end):
    """Return whether a handler that was cancelled at `end` had lost its message for a documented cause."""
    if _outlasts_a_rebalance(case, ledger, call, end):
        return True
    return any(moment.hits(call) and moment.at < end.place for moment in moments(case, ledger))


def ends_late(case, ledger, item, run):
    """Return whether this success may follow those of later messages of its key."""
    runs = ledger.by_item("handled", run.group)[item]
    if run is runs[0]:
        return False
    if gets_every_copy(case, run.group):
        return True
    if _copies(case, ledger, item, run.group) or _was_sent_through_a_block(case, ledger, item, run):
        return True
    return any(outlasted(case, ledger, _call_of(ledger, one), run) for one in runs)


def _behind_the_position(case, ledger, item, earlier, later):
    """rabbitmq.md, subscribing.md: the group's one position cannot pass an older message that is unfinished."""
    committed, handled = ledger.by_item("committed"), ledger.by_item("handled", MAIN_GROUP)
    if earlier.group != MAIN_GROUP or item not in committed:
        return False
    older = [one for one, sent in ledger.by_item("publishing").items() if sent[0].place < committed[item][0].place]
    if case.relayed:  # a relay keeps the order only within a key, so these can be older in the stream
        older += [one for one, at in committed.items() if one.key != item.key and at[0].place < earlier.place]
    older = [one for one in older if one.app == MAIN_GROUP and one != item]
    failing = ledger.by_item("failed", MAIN_GROUP).keys() - handled.keys()
    stops = [stop for kind in ("drained", "paused", "killed", "unblocked", "back") for stop in ledger.of(kind)]
    # The batch that repeats the item counts only for a message that succeeds there for the first time.
    successes = [run for one in older for run in handled.get(one, ()) if run is not later or run is handled[one][0]]
    for stop in stops:
        if stop.replica not in ("", earlier.replica) or stop.place <= earlier.place:
            continue
        if failing & set(older) or any(
            run.place > earlier.place and (run.place > stop.place or run.replica != earlier.replica)
            for run in successes
        ):
            return True
    return False


def _copies(case, ledger, item, group):
    """databases/inbox.md, "Modes": with marks after the handler, two copies can run in two processes at once."""
    if case.inbox != "done" or item.act != "twice" or len(ledger.by_item("publishing").get(item, ())) < 2:
        return False
    replicas = [one.replica for one in ledger.by_item("handled", group)[item]]
    return len(set(replicas)) == len(replicas)


def _beside_its_original(case, ledger, item, earlier, later):
    """tracked-messages.md: without an order, nothing stops a copy until its original has ended."""
    if not is_resent(case) or case.order != "none" or case.inbox not in ("none", "done"):
        return False
    if (settles_in_its_transaction(case) or case.requires_inbox) and earlier.group != OTHER_GROUP:
        return False
    second = max((_call_of(ledger, run) for run in (earlier, later)), key=lambda call: call.place)
    return second.time < earlier.time + _MARKING + _stalls(ledger, earlier.time, second.time)


def _refused_by_a_full_queue(ledger, earlier):
    """outbox.md, "Order and duplicates": each try reaches the other groups, up to a limit."""
    spans = zip(ledger.of("away"), [*(one.place for one in ledger.of("recovered")), math.inf], strict=False)
    return any(away.text == "full" and away.place < earlier.place < end for away, end in spans)


def _senders(case, group):
    """Return how many subscribers pass a message on before its handler. Each may send it again."""
    if _has_inbox(case, group) or (settles_in_its_transaction(case) and group != OTHER_GROUP):
        return 0
    if case.waits_in_the_store and group != OTHER_GROUP:
        return 1
    # Without an order, `Tracked` does not wait for its store, which alone knows what other processes have finished.
    unmarked = is_resent(case) and case.order == "none"
    return unmarked + case.relayed + (case.publisher == "handler") * (1 + case.relayed)


def _cause_of_repeat(case, ledger, item, earlier, later, used):
    """Return the reason why `item` may have the success `later` after `earlier`, or None. `used` counts the excuses."""
    if was_rolled_back(ledger, item, earlier):
        return "its shared transaction was rolled back"
    # results.md: the other messages of the batch come again.
    if case.transaction != "none" and earlier.group == MAIN_GROUP:
        records = ledger.by_item("record")
        if any(records[one][-1].text == "cancelled" for one in earlier.items if one != item and one in records):
            return "a job of its transactional batch was cancelled"
    call, run = min(((_call_of(ledger, run), run) for run in (earlier, later)), key=lambda pair: pair[0].place)
    published = ledger.by_item("publishing").get(item, [later])[0]
    for moment in moments(case, ledger):
        if moment.may_repeat(call, earlier, later) and not used[moment]:
            used[moment] += 1
            return moment.cause
        on_its_way = published.place < moment.end and moment.surrounds(earlier, later)
        if on_its_way and used[moment, "sender"] < _senders(case, earlier.group):
            used[moment, "sender"] += 1
            return "its sender was interrupted"
    if _senders(case, earlier.group) and _refused_by_a_full_queue(ledger, earlier):
        return "its sender was interrupted"
    if _outlasts_the_drain(case, ledger, call, run.time):
        return "it outlasted the drain"
    # With an order the handler is cancelled first. Only the step that stores its mark can still be cut off.
    if (case.order == "none" or case.inbox != "none") and _outlasts_a_rebalance(case, ledger, call, run):
        return "it outlasted a rebalance"
    unchecked = not _has_inbox(case, earlier.group) and gets_every_copy(case, earlier.group)
    if unchecked or _beside_its_original(case, ledger, item, earlier, later):
        return "tracked and sent again"
    one_position = not _has_inbox(case, earlier.group) and case.source in ("stream", "wal")
    if one_position and _behind_the_position(case, ledger, item, earlier, later):
        return "finished behind the position"
    if _copies(case, ledger, item, earlier.group):
        return "copies in two processes at once"
    return None


def repeats(case, ledger, groups):
    """Yield the group, the item and the cause (or None) of each repeated success."""
    for group in groups:
        for item, entries in ledger.by_item("handled", group).items():
            used = Counter()
            for earlier, later in pairwise(entries):
                yield group, item, _cause_of_repeat(case, ledger, item, earlier, later, used)
