"""The rules. Each reads a case and its ledger, and yields what is wrong.

No rule has an upper bound on time. Each exception names the page that states its cause.
"""

import math
import re
from collections import Counter, defaultdict
from itertools import combinations, pairwise

from .cases import HALF_BROKEN
from .excuses import (
    ends_late,
    ends_of_calls,
    gives_way_to_a_duplicate,
    may_be_interrupted,
    moments,
    original_may_be_lost,
    outlasted,
    repeats,
    settles_in_its_transaction,
    was_rolled_back,
)
from .ledger import BAD, LATE, MAIN_GROUP, NEW, OTHER_GROUP, STALL

RUNNING, RATE, PER = 2, 6, 1.5  # Limit(RUNNING), Limit(RATE, per=PER)
LOG_LINES, LINES_OF_A_REPLICA, LINES_OF_AN_OUTAGE, JOBS_PER_PROCESS = 60, 15, 40, 12
COPIES, PROBES, PROBES_PER_SECOND = 2, 6, 2  # beside a full queue: of each message, and of all together
OVERDUE = 30  # seconds, and also rounds of asking for health, so that load stretches it
KEPT_TABLES = {
    r".*migration.*": "the versions of the schema",
    r"consumer": "groups stay until they are removed",
    r"inbox.*": "marks stay for their keep=",
    r"job": "records stay for their keep=",
    r"crash_record": "the unclean end of a process is remembered, so that its successors count crashes",
    r"rate": "starts stay for the window of their limit",
    r"relay": "an outbox remembers its relays, for apps that only store",
    r"log|log_record|journal.*": "a log keeps its messages for its keep=, and a group its state",
    r"sqs_queue": "a queue stays until it is deleted",
    r"slot_record": "a slot's publication is remembered, to notice a change",
    r"history.*": "outcomes stay for their history=",
}


def groups_of(case):
    late = case.neighbours == "group" or case.change == "group"
    return [MAIN_GROUP] + [LATE] * late + [OTHER_GROUP] * case.has_other_app


def _app_of(group):
    return OTHER_GROUP if group == OTHER_GROUP else MAIN_GROUP


def has_effects(case, group):
    return group == MAIN_GROUP and (case.in_sql or case.in_kafka)


def missing(case, ledger, group, kind="handled"):
    """Return the committed items that this group has neither finished nor put aside."""
    done = ledger.by_item(kind, group).keys() | ledger.by_item("dead", group).keys()
    begun, committing = ledger.by_item("begin", group), ledger.by_item("committing")

    def stands_for(other, item):  # unique-messages.md: one unique message serves the requests that came while it waited
        if other.key != item.key or group == OTHER_GROUP:
            return False
        if case.publisher == "unique":
            began_later = other in begun and begun[other][-1].place > committing[item][0].place
            return began_later or (group == MAIN_GROUP and gives_way_to_a_duplicate(case, ledger, item, other))
        return case.publisher == "replace" and other.number > item.number

    def is_owed(item):
        if (group, case.change) == (LATE, "group"):  # guarantees.md, "new group"
            subscribed = ledger.of("subscribed")
            if not subscribed or committing[item][0].place < subscribed[0].place:
                return False
        if item.act == "stale":
            return case.expiry == "dead" and group == MAIN_GROUP
        return not (item.act == "cancel" and group == MAIN_GROUP)

    owed = [item for item in ledger.by_item("committed") if item.app == _app_of(group) and item not in done]
    owed = filter(is_owed, owed)
    return [item for item in owed if not any(stands_for(other, item) for other in done)]


def nothing_is_lost(case, ledger):
    for group in groups_of(case):
        if lost := missing(case, ledger, group):
            yield f"{group} never handled {lost}"
        elif has_effects(case, group) and (lost := missing(case, ledger, group, "effect")):
            yield f"{lost} had no effect"
    condemned = {item for entry in ledger.of("failed") if entry.text == "for good" for item in entry.items}
    if (
        condemned
        and case.handler == "batch"
        and case.transaction != "none"
        and (case.inbox, case.store) != ("none",) * 2
    ):
        # batches.md: a transactional batch has one outcome, also for the copies that the inbox hides from the handler.
        handled = ledger.by_item("handled", MAIN_GROUP)
        condemned |= {item for item, sent in ledger.by_item("committed").items() if sent[1:] and item in handled}
    if case.expiry == "dead":
        condemned |= {item for item in ledger.by_item("committed") if item.act == "stale"}
    if innocent := ledger.by_item("dead").keys() - condemned:
        yield f"{innocent} are dead letters without a cause"


def nothing_strays(case, ledger):
    published, undone = ledger.by_item("publishing"), ledger.by_item("undone")
    for group in groups_of(case):
        for item in ledger.by_item("begin", group):
            if item in undone or item not in published:
                yield f"{item} reached {group}, but was never committed"
            elif item.app != _app_of(group):
                yield f"{item} reached the app of {group}"
    for entry in ledger.of("misnamed"):
        yield f"{entry.items} arrived at the name {entry.text}"


def _overtaken(ledger, items):
    """Yield the pairs that are in this order, although the second was committed before the first was published."""
    published, committed = ledger.by_item("publishing"), ledger.by_item("committed")
    for first, second in combinations([item for item in items if item in committed], 2):
        if first.key == second.key and committed[second][0].place < published[first][0].place:
            yield first, second


def keys_keep_their_order(case, ledger):
    """The first successes are in order. So are the last ones, because a repeat also repeats what followed."""
    if case.order == "none":
        return
    for group in groups_of(case):
        runs = [(item, run) for run in ledger.of("handled", group) for item in run.items]
        if (group, case.change) == (LATE, "group"):  # a new group may get the late copy without its original
            runs = [(item, run) for item, run in runs if len(ledger.by_item("publishing").get(item, ())) < 2]
        lasting = [item for item, run in runs if not was_rolled_back(ledger, item, run)]
        effects = [item for run in ledger.of("effect", group) for item in run.items]
        for kind, items in (("handled", lasting), ("effect", effects)):
            for first, second in _overtaken(ledger, dict.fromkeys(items)):
                if not original_may_be_lost(case, ledger, second):
                    yield f"{first} overtook {second} in {group} ({kind})"
        handled = ledger.by_item("handled", group)
        late = {item for item in handled if original_may_be_lost(case, ledger, item)}
        runs = [(item, run) for item, run in runs if item not in late or run is not handled[item][0]]
        timely = [item for item, run in runs if not ends_late(case, ledger, item, run)]
        for first, second in _overtaken(ledger, list(dict.fromkeys(reversed(timely)))[::-1]):
            yield f"{second} ended after {first} in {group}"


def handlers_of_a_key_never_overlap(case, ledger):
    if case.order == "none":
        return
    ends = ends_of_calls(ledger)
    for group in groups_of(case):
        for first, second in combinations(ledger.of("begin", group), 2):
            if second.place > ends[first.call] or not {one.key for one in first.items} & {
                one.key for one in second.items
            }:
                continue
            if not _either_outlasted(case, ledger, first, second):
                yield f"{second.items} began in {second.replica} while {first.items} ran in {first.replica}"


def _exactly_once(case):
    """outbox.md, "Order and duplicates"."""
    if case.inbox == "transactional" or case.requires_inbox:
        return True
    in_kafka = case.in_kafka and case.queue != "shared" and case.outbox == "none"
    return case.inbox == "none" and (in_kafka or settles_in_its_transaction(case))


def effects_happen_once(case, ledger):
    handled = ledger.by_item("handled", MAIN_GROUP)
    for item, effects in ledger.by_item("effect").items():
        most = len(handled.get(item, ()))
        if settles_in_its_transaction(case):  # once for each publish
            most = min(most, len(ledger.by_item("publishing").get(item, ())))
        if len(effects) > most or (len(effects) > 1 and _exactly_once(case)):
            yield f"{item} had its effect {len(effects)} times"
    for group, item, cause in repeats(case, ledger, groups_of(case)):
        if cause is None:
            yield f"{group} handled {item} again without a cause"


def held_by_failures(case, ledger):
    """Return the keys that may wait for the failing one."""
    if case.in_kafka:  # brokers/kafka.md: the transactions of a partition run one after another
        return {item.key for item in ledger.by_item("committed")}
    # handlers/batches.md: a transactional batch fails together
    failed = [{item.key for item in entry.items} for entry in ledger.of("failed")]
    return {BAD}.union(*(keys for keys in failed if BAD in keys))


def a_failing_key_delays_no_other(case, ledger):
    """The key fails until the scenario gives it up, which it does when the others are done or do not move."""
    for end in ledger.of("give up"):
        held = held_by_failures(case, ledger)
        if waiting := [item for item in end.items if item.key not in held]:
            yield f"{waiting} waited for the failing key"


def limits_hold(case, ledger):
    sides = defaultdict(list)  # migrating/to-another-broker.md: each side has the whole limit
    for call in ledger.of("begin", MAIN_GROUP):
        sides[case.change == "move" and call.replica.startswith(NEW)].append(call)
    for calls in sides.values():
        if case.limit == "rate":
            yield from _beyond_the_rate(ledger, calls)
        elif case.limit != "none":
            for call, running in _beside_each(case, ledger, calls):
                within = [one.items for one in running if one is call or not _either_outlasted(case, ledger, one, call)]
                if len(within) > (RUNNING if case.limit == "running" else 1):
                    yield f"{within} ran at the same time"


def _beyond_the_rate(ledger, calls):
    # A permit is taken between the publish and the handler's first line. So load cannot move it into a window.
    published = {item: entries[0].time for item, entries in ledger.by_item("publishing").items()}
    spans = [(min(published.get(item, 0.0) for item in call.items), call.time) for call in calls]
    for start in {earliest for earliest, _ in spans}:
        for count, began in enumerate(sorted(began for earliest, began in spans if earliest >= start)):
            if began - start < count // RATE * PER - 0.01:
                yield f"{count + 1} handlers began within {began - start:.2f} s"
                return


def _beside_each(case, ledger, calls):
    """Yield each call, and the calls of its limit that ran when it began."""
    ends = ends_of_calls(ledger)
    for call in calls:
        running = [one for one in calls if one is call or one.place < call.place < ends[one.call]]
        yield call, [one for one in running if case.limit == "running" or one.items[0].key == call.items[0].key]


def _either_outlasted(case, ledger, one, call):
    return outlasted(case, ledger, one, call) or outlasted(case, ledger, call, one)


def can_saturate(case):
    """Return whether `RUNNING` handlers of different keys can run at once. SQLite has one writer, and
    kafka.md says that the transactions of a partition run one after another."""
    return case.limit in ("running", "key") and case.workers == "8" and not (case.in_sqlite or case.in_kafka)


def limits_are_used_in_full(case, ledger):
    ends = ends_of_calls(ledger)
    for end in ledger.of("saturated"):
        running = [call for call in ledger.of("begin", MAIN_GROUP) if call.place < end.place < ends[call.call]]
        if len(running) < RUNNING:
            yield f"{len(running)} handlers ran, although {end.items} were due"


def needs_its_store(case):
    """Without Postgres, the handlers or the relay cannot go on."""
    marks_in_memory = case.source == "memory" and case.transaction == "own" and case.marks == "same"
    stored = case.on_postgres or case.queue == "shared"
    return stored or case.in_sql or case.relayed or (case.inbox != "none" and not marks_in_memory)


def health_tells_the_truth(case, ledger):
    answers = ledger.of("health")
    for text in {one.text for one in answers if one.count not in (200, 503)}:
        yield f"health or metrics failed: {text}"
    for away, back in zip(ledger.of("away"), ledger.of("back"), strict=False):
        during = [one.count for one in answers if away.place < one.place < back.place and one.group == MAIN_GROUP]
        if away.text == "outage" and needs_its_store(case) and 503 not in during:
            yield "health stayed green while the store was away"
    last = {one.replica: one for one in answers}
    gone = {one.replica for one in ledger.of("killed") + ledger.of("drained")}
    for replica in last.keys() - gone:
        if last[replica].count == 503 and ledger.of("finished"):
            yield f"health of {replica} is red at the end: {last[replica].text}"


def _waits(case, ledger, group):
    """Yield each item that the group has to begin, with the places between which it waited for that."""
    begun, dead = ledger.by_item("begin", group), ledger.by_item("dead", group)
    never = set(missing(case, ledger, group))
    subscribed = ledger.of("subscribed") if group == LATE else []
    exists_from = subscribed[0].place if subscribed else 0
    for item, (committed, *_) in ledger.by_item("committed").items():
        start = max(committed.place, exists_from)
        if item in begun:
            yield item, start, begun[item][0].place
        elif item in never and item not in dead:
            yield item, start, math.inf


def _overdue(case, ledger, group):
    """Yield each item that waited for long while no handler of its group ran, with these rounds of asking."""
    ends = ends_of_calls(ledger)
    calls = [(call.place, ends[call.call]) for call in ledger.of("begin", group)]
    spells = defaultdict(list)  # by the number of calls that have ended before them
    for asked in ledger.of("asked"):
        if not any(begin < asked.place < end for begin, end in calls):
            spells[sum(end < asked.place for _, end in calls)].append(asked)
    for spell in [one for one in spells.values() if len(one) >= OVERDUE]:
        for item, start, end in _waits(case, ledger, group):
            rounds = [asked for asked in spell if start < asked.place < end]
            if len(rounds) >= OVERDUE and rounds[-1].time - rounds[0].time >= OVERDUE:
                yield item, rounds


def is_overdue(case, ledger, group):
    """Say whether an item is overdue in the latest round of asking. A wait that is over cannot be named any more."""
    latest = ledger.of("asked")[-1]
    return any(rounds[-1].place == latest.place for _, rounds in _overdue(case, ledger, group))


def overdue_messages_are_named(case, ledger):
    """Health of the group's replicas fails or has a state that explains the wait, or ``status`` shows the backlog. With
    an outbox, the message may wait in any process."""
    for group in groups_of(case):
        answers = ledger.of("health", None if case.relayed or case.outbox != "none" else group)
        named = [one.place for one in answers + ledger.of("status", group) if one.count == 503 or one.text]
        asked = [one.place for one in ledger.of("asked")]
        for item, rounds in _overdue(case, ledger, group):
            until = next((place for place in asked if place > rounds[-1].place), math.inf)
            if not any(rounds[0].place < place < until for place in named):
                yield f"{item} waited in {group} for {rounds[-1].time - rounds[0].time:.0f} s, and nothing named it"


def no_stall_is_a_false_alarm(case, ledger):
    """Each alarm is logged. For `STALL` seconds before it, a message must have waited that no handler had, whose key
    was free. The handler of a stalled subscriber has not begun meanwhile."""
    groups = {one.replica: one.group for one in ledger.of("starting")}
    for alarm in [one for one in ledger.of("log") if ": stalled: " in one.text]:
        group = groups.get(alarm.replica) if groups.get(alarm.replica) in (LATE, OTHER_GROUP) else MAIN_GROUP
        since, before = alarm.time - STALL, [one for one in ledger.of("begin", group) if one.place < alarm.place]
        ended = {one.call for one in ledger.of("end") if one.time < since}
        killed = {one.replica for one in ledger.of("killed") if one.time < since}
        at_work = [call for call in before if call.call not in ended and call.replica not in killed]
        taken = {item for call in at_work for item in call.items}
        done = {item for one in ledger.of("handled", group) if one.time < since for item in one.items}
        held = set() if case.order == "none" and case.limit != "key" else {item.key for item in taken} | {BAD}
        sent = [item for item, entries in ledger.by_item("committed").items() if entries[0].time <= since]
        free = [item for item in set(sent) - taken - done if item.app == _app_of(group) and item.act != "stale"]
        has_begun = any(call.replica == alarm.replica and call.time > since for call in before)
        if not any(item.key not in held for item in free) or (has_begun and "relay_" not in alarm.text):
            yield f"{alarm.replica} raised a false alarm: {alarm.text}"


def surplus(case, ledger, rows):
    """Return those of the rows, counted by table, that have no reason to stay."""
    allowed = Counter(message=len(ledger.of("dead")) if case.on_postgres else 0)
    # A stop waits only briefly for a busy server, and warns. The row expires, and the next member removes it.
    allowed["member"] = sum("until their leases expire" in line.text for line in ledger.of("log"))
    # After a kill, or a stop beside a busy server, the report of a process stays for a while and shows it as silent.
    allowed["process"] = len(ledger.of("starting"))
    if case.publisher in ("unique", "replace"):  # jobs/unique-messages.md: a key's row stays until the next sweep
        places = 2 if case.store == "db" else 1  # in the store, and in a broker that has unique messages too
        allowed["unique_key"] = places * len({item.key for item in ledger.by_item("committed")})
    return {
        table: count
        for table, count in rows.items()
        if count > allowed[table] and not any(re.fullmatch(kept, table) for kept in KEPT_TABLES)
    }


def nothing_piles_up(case, ledger):
    if rows := surplus(case, ledger, {entry.text: entry.count for entry in ledger.of("rows")}):
        yield f"tables keep rows: {rows}"
    lines = [entry.text for entry in ledger.of("log")]
    failures = sum(len(entry.items) for entry in ledger.of("failed") + ledger.of("ill"))
    allowed = LOG_LINES + failures + LINES_OF_A_REPLICA * len(ledger.of("starting")[4:])
    for away in ledger.of("away"):  # each activity of each replica says once that it fails, and once that it works
        started, ended = (
            [one for one in ledger.of(kind) if one.place < away.place] for kind in ("starting", "drained")
        )
        allowed += LINES_OF_AN_OUTAGE * (len(started) - len(ended))
    if (
        case.has("outage", "blip", "timeout", *HALF_BROKEN) or case.pace == "slow"
    ) and lines:  # on a busy machine, its short leases end again and again
        allowed += ledger.of("log")[-1].time - ledger.of("log")[0].time
    if len(lines) > allowed:
        yield f"{len(lines)} log lines, mostly {Counter(line[:90] for line in lines).most_common(2)}"


def ended_jobs_do_not_begin(case, ledger):
    for group in groups_of(case):
        if stale := [item for item in ledger.by_item("begin", group) if item.act == "stale"]:
            yield f"{stale} reached {group} after the deadline"
    for item, (cancelled, *_) in ledger.by_item("cancelled").items():
        if any(call.place > cancelled.place for call in ledger.by_item("begin", MAIN_GROUP).get(item, ())):
            yield f"{item} began after its cancellation"


def _is_replaced_early(ledger, item):
    """Return whether a later message of the same key was being published before this one had been handled."""
    handled = ledger.by_item("handled", MAIN_GROUP)[item][-1].place
    return any(
        (other.app, other.key) == (item.app, item.key) and other.number > item.number and entries[0].place < handled
        for other, entries in ledger.by_item("publishing").items()
    )


def records_end_right(case, ledger):
    handled, dead, committed = (
        ledger.by_item("handled", MAIN_GROUP),
        ledger.by_item("dead"),
        ledger.by_item("committed"),
    )
    for item, entries in ledger.by_item("record").items():
        if item not in committed:
            allowed = {""}
        elif item.act in ("stale", "cancel"):
            allowed = {"expired" if item.act == "stale" else "cancelled"}
        elif item in handled:
            allowed = {"done"}
        else:  # another unique message has stood in for it
            allowed = {"dead"} if item in dead else {"cancelled"}
        if case.publisher == "replace" and LATE in groups_of(case) and item.act != "stale" and item in committed:
            allowed.add("cancelled")  # jobs/unique-messages.md: it was replaced for the group that lags
        begun = any(call.place < entries[-1].place for call in ledger.by_item("begin", MAIN_GROUP).get(item, ()))
        if case.publisher in ("unique", "replace") and not begun and item in ledger.by_item("begin", LATE):
            allowed.add("waiting")  # jobs/unique-messages.md: so far, only the other group has got it
        if case.publisher == "replace" and item in handled:
            if (case.relayed or case.using != "none") and _is_replaced_early(ledger, item):
                allowed.add("cancelled")  # jobs/unique-messages.md: it began before the commit, or was just relayed
            if case.crashes and has_effects(case, MAIN_GROUP) and item not in ledger.by_item("effect"):
                allowed.add("cancelled")  # the crash undid its transaction, so it waited again
        if has_effects(case, MAIN_GROUP) and item in ledger.by_item("effect"):
            allowed.discard("cancelled")  # its transaction has committed
        if entries[-1].text not in allowed:
            yield f"the record of {item} says {entries[-1].text!r}, and not {allowed}"


def sets_end_once(case, ledger):
    handled, committed = ledger.by_item("handled", MAIN_GROUP), ledger.by_item("committed")
    for one in ledger.of("set"):
        messages = [entry for entry in ledger.of("merged") if entry.text == one.text]
        # guarantees.md, "Duplicates": the handler of the message is a subscriber too.
        certain = [
            earlier
            for earlier, later in pairwise(messages)
            if not any(moment.may_repeat(earlier, earlier, later) for moment in moments(case, ledger))
        ]
        if bool(messages) != (one.items[0] in committed) or certain:
            yield f"the message of the set {one.items} came {len(messages)} times"
        for message in messages:
            done = tuple(item for item in one.items if item in handled and handled[item][0].place < message.place)
            if (message.items, message.count) != (done, len(one.items) - len(done)) or set(
                one.items
            ) & handled.keys() - set(done):
                yield f"the message of the set {one.items} names {message.items} as done, after {done}"


def providers_and_children_end(case, ledger):
    if case.depends != "none":
        provided = Counter()
        steps = [
            one for kind in ("provided", "begin", "cleaned up") for one in ledger.of(kind) if one.group != OTHER_GROUP
        ]
        for step in sorted(steps, key=lambda one: one.place):
            provided[step.replica] += {"provided": 1, "cleaned up": -1}.get(step.kind, 0)
            if step.kind == "begin" and provided[step.replica] < 1:
                yield f"{step.items} began without its provider"
        for replica in (+provided).keys() - {one.replica for one in ledger.of("killed")}:
            yield f"a provider in {replica} was not cleaned up"
    if case.children != "none":
        for child, calls in Counter(call.count for call in ledger.of("begin", MAIN_GROUP)).items():
            if calls > JOBS_PER_PROCESS:
                yield f"child {child} has run {calls} jobs"


def _spans(ledger, event):
    """Yield the entries with which each such event began and ended, and the place at which the apps had recovered."""
    ends = [one.place for one in ledger.of("recovered")] + [math.inf]
    for away, back, end in zip(ledger.of("away"), ledger.of("back"), ends, strict=False):
        if away.text == event:
            yield away, back, end


def unseen_messages_use_no_attempt(case, ledger):
    """No process dies between the publish of these messages and their first delivery."""
    first = {}
    for delivery in ledger.of("attempt"):
        first.setdefault(delivery.text, delivery.count)
    for message, attempt in first.items():
        if attempt != 1:
            yield f"{message} was first seen as attempt {attempt}"


def a_silent_outage_interrupts_no_handler(case, ledger):
    """It is shorter than the lease. `effects_happen_once` finds the handlers that went on, and were repeated."""
    ends = {entry.call: entry for entry in ledger.of("end")}
    outcomes = ledger.of("handled", MAIN_GROUP) + ledger.of("failed") + ledger.of("ill")
    for away, _, recovered in _spans(ledger, "silent"):
        for call in ledger.of("begin", MAIN_GROUP):
            end = ends.get(call.call)
            if not end or not away.place < end.place < recovered or call.items[0].act != "hold":
                continue
            ended = any(call.place < one.place < end.place and set(one.items) & set(call.items) for one in outcomes)
            if not ended and not may_be_interrupted(case, ledger, call, end):
                yield f"the handler of {call.items} was cancelled in {call.replica}"


def messages_pass_a_replica_that_is_cut_off(case, ledger):
    """The replica stays cut off until the messages are done or do not move."""
    for end in ledger.of("left"):
        held = held_by_failures(case, ledger)
        if waiting := [item for item in end.items if item.key not in held]:
            yield f"{waiting} waited for {end.replica}, which was cut off from its broker"


def a_full_queue_makes_few_copies(case, ledger):
    """A message may come when it is refused, and again when it is accepted. Meanwhile, one message probes."""
    for away, back, recovered in _spans(ledger, "full"):
        for group in groups_of(case):
            runs = [
                runs for runs in ledger.by_item("handled", group).values() if away.place < runs[0].place < recovered
            ]
            probes = sum(max(0, len(one) - COPIES) for one in runs)
            if probes > PROBES + PROBES_PER_SECOND * (back.time - away.time):
                yield f"{group} got {sum(map(len, runs))} copies of {len(runs)} messages"


def dead_letters_are_refunded_once(case, ledger):
    if not case.refunds:
        return
    committed = ledger.by_item("effect").keys() if case.in_sql else set()
    if passed := ledger.by_item("dead", MAIN_GROUP).keys() - ledger.by_item("refunding").keys() - committed:
        yield f"{passed} were listed without a refund"
    for item, refunds in ledger.by_item("refunded").items():
        if refunds[1:] and case.in_sql and _exactly_once(case):
            yield f"{item} was refunded {len(refunds)} times"


RULES = (
    nothing_is_lost,
    nothing_strays,
    keys_keep_their_order,
    effects_happen_once,
    a_failing_key_delays_no_other,
    limits_hold,
    health_tells_the_truth,
    nothing_piles_up,
    ended_jobs_do_not_begin,
    records_end_right,
    sets_end_once,
    providers_and_children_end,
    handlers_of_a_key_never_overlap,
    limits_are_used_in_full,
    overdue_messages_are_named,
    no_stall_is_a_false_alarm,
    unseen_messages_use_no_attempt,
    a_silent_outage_interrupts_no_handler,
    messages_pass_a_replica_that_is_cut_off,
    a_full_queue_makes_few_copies,
    dead_letters_are_refunded_once,
)


def judge(case, ledger):
    """Return everything that is wrong. An app that ended, or a scenario that did not reach its end, is wrong too."""
    faults = [f"{kind}: {entry.text}" for kind in ("crashed", "stuck") for entry in ledger.of(kind)]
    for number, rule in enumerate(RULES, 1):
        if found := list(rule(case, ledger)):
            faults.append(f"rule {number}: " + "; ".join(found[:3]))
    return faults
