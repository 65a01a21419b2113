"""The oracle can fail: each rule has ledgers that break it, and no other rule."""

from contextlib import closing

import pytest

from .cases import Case
from .ledger import LATE, OTHER_GROUP, Item, Ledger
from .oracle import JOBS_PER_PROCESS, LOG_LINES, OVERDUE, PROBES, RATE, judge

pytestmark = pytest.mark.xdist_group("combinations")

A, B, C, FOREIGN = Item("a", 1), Item("a", 2), Item("c", 3), Item("a", 1, OTHER_GROUP)
STALE, UNWANTED = Item("s", 1, act="stale"), Item("u", 1, act="cancel")
MANY = [Item("a", number) for number in range(RATE + 1)]


def fact(kind, *items, **facts):
    return [(kind, items, facts)]


def sent(*items):
    return [(kind, (item,), {}) for item in items for kind in ("publishing", "committing", "committed")]


def ran(*items, steps=("begin", "handled", "end"), **facts):
    return [(kind, (item,), {"call": repr(item), **facts}) for item in items for kind in steps]


def together(*items):
    return ran(*items, steps=["begin"]) + ran(*items, steps=["handled", "end"])


SETTLED, KILL = fact("settling") + fact("settled"), fact("killed", replica="victim")
KILLED = sent(A) + ran(A, replica="victim") + KILL + ran(A, call="again")
ADVISORY = "publisher=unique source=advisory inbox=done event=kill"
ON_VICTIM, THIRD, TWIN = sent(A) + ran(A, replica="victim"), Item("a", 3), Item("a", 2, OTHER_GROUP)
UNIQUE_AFTER_KILL = ON_VICTIM + KILL + sent(B)
LAPSED = fact("log", text="the lease of 1 messages in work has ended", count=30, replica="one")
STALLED = fact("stalled", count=2000)
OUTAGE, BLIP = (fact("away", text=how) + fact("health", count=503) + fact("back") for how in ("outage", "blip"))
OUTAGE, BLIP = OUTAGE + fact("recovered"), BLIP + fact("recovered")
FIRST, AGAIN = ran(A, replica="one"), ran(A, replica="two", call="again")
BEGUN, ENDED = FIRST[:1], FIRST[1:]
BLOCKED = fact("blocked", replica="one"), fact("unblocked", replica="one") + fact("health", count=200)
UNBLOCKED_BESIDE = sent(A) + BLOCKED[0] + AGAIN[:1] + BLOCKED[1][:1] + BEGUN + ENDED[-1:] + AGAIN[1:]
LONG_AFTER_THE_BLOCK = UNBLOCKED_BESIDE[:-4] + ran(A, steps=["begin", "end"], replica="one", time=8.0) + AGAIN[1:]
SET, MERGED = sent(A, B) + fact("set", A, B), fact("merged", A, B)
REFUND = fact("refunding", STALE) + fact("refunded", STALE)
REPLACING = "jobs=records publisher=replace outbox=table"
BATCH = "handler=batch transaction=own inbox=done"
UNDONE = sent(A, B, C) + fact("handled", A, C) + ran(B, C) + fact("effect", B, C)
IN_CALLER, CRASHING = (
    f"jobs=records publisher=replace {one}" for one in ("using=asyncpg", "transaction=own event=kill")
)
REPLACED_LATE = sent(A) + ran(A) + sent(B) + ran(B) + fact("record", A, text="cancelled")
ALARM = fact("log", text="handle('orders'): stalled: nothing has begun", replica="one", time=9.0)


HELD, OWN = Item("h", 1, act="hold"), "transaction=own outbox=always event=kill"
TRACKED = "outbox=tracked event=kill"
BESIDE = BEGUN + AGAIN[:1] + ENDED + AGAIN[1:]
LATER = ran(A, replica="two", call="again", time=9.0)


def during(event, *entries, **facts):
    between = [entry for some in entries for entry in some]
    return fact("away", text=event, **facts) + between + fact("back") + fact("recovered")


def waited(kind="health", **facts):
    rounds = [fact(kind, **{"count": 200, **facts}) + fact("asked", time=2.0 + n) for n in range(OVERDUE + 1)]
    return [entry for one in rounds for entry in one]


LEDGERS = [  # the rule that breaks (0: none; or the end of an app), the case, the ledger
    (0, "order=key limit=key", sent(A, B, C) + together(A, C) + ran(B)),
    (0, "order=key", fact("publishing", A) + sent(B) + fact("committed", A) + ran(B, A)),
    (0, "", sent(A) + fact("failed", A, text="for good") + fact("dead", A) + fact("rows", text="message", count=1)),
    (0, "event=kill", KILLED),
    (0, "publisher=unique", sent(A, B) + ran(A)),
    (0, "source=stream event=restart", sent(A, C) + ran(C) + fact("drained") + ran(A, C)),
    (0, "source=wal event=restart handler=batch", sent(A, C) + ran(C) + fact("drained") + fact("handled", A, C)),
    (1, "", sent(A, B) + ran(A)),
    (1, "", sent(A) + fact("dead", A)),
    (0, BATCH, sent(A, A, B) + ran(A) + fact("effect", A) + fact("failed", B, text="for good") + fact("dead", A, B)),
    (1, BATCH, sent(A, B) + ran(A) + fact("effect", A) + fact("failed", B, text="for good") + fact("dead", A, B)),
    (1, "neighbours=group", sent(A, B) + ran(A, B) + ran(A, group=LATE)),
    (1, "transaction=store", sent(A) + ran(A)),
    (1, "publisher=unique", sent(A) + ran(A) + sent(B)),
    (0, ADVISORY, UNIQUE_AFTER_KILL),
    (1, ADVISORY, UNIQUE_AFTER_KILL + ran(B) + sent(THIRD)),
    (1, f"{ADVISORY} order=key", ON_VICTIM + sent(B) + KILL + ran(B) + sent(THIRD)),
    (0, ADVISORY, ON_VICTIM + sent(B) + KILL + ran(B) + sent(THIRD)),
    (1, ADVISORY, sent(A) + ran(A, replica="survivor") + KILL + sent(B)),
    (0, f"{ADVISORY.replace('kill', 'blip')} order=key", sent(A) + during("blip", ran(A), sent(B))),
    (0, f"{ADVISORY} neighbours=group", UNIQUE_AFTER_KILL + ran(A, group=LATE, replica="late")),
    (0, ADVISORY, ON_VICTIM + KILL + sent(C) + ran(C) + sent(B)),
    (0, ADVISORY, ON_VICTIM + sent(B) + ran(B) + KILL + sent(THIRD)),
    (0, f"{ADVISORY} neighbours=app", UNIQUE_AFTER_KILL + sent(TWIN) + ran(TWIN, group=OTHER_GROUP) + sent(THIRD)),
    (1, "publisher=unique source=advisory event=kill", UNIQUE_AFTER_KILL),
    (1, "publisher=unique source=lease inbox=done event=kill", UNIQUE_AFTER_KILL),
    (1, "publisher=replace", sent(A, B) + ran(A)),
    (2, "", fact("undone", A) + ran(A)),
    (2, "neighbours=app", sent(FOREIGN) + ran(FOREIGN) + ran(FOREIGN, group=OTHER_GROUP)),
    (2, "", sent(A) + ran(A) + fact("misnamed", A, text="elsewhere")),
    (0, "order=key commit=shared", sent(A, B) + ran(B) + fact("rolled back", B) + ran(A) + ran(B, call="b")),
    (3, "order=key commit=shared", sent(A, B) + ran(A) + fact("rolled back", A) + ran(B) + AGAIN),
    (3, "order=key", sent(A, B) + ran(B, A)),
    (3, "order=key transaction=own", sent(A, B) + ran(A, B) + fact("effect", B, A)),
    (4, "", sent(A) + ran(A, A)),
    (4, "event=kill", KILLED + ran(A)),
    (4, "event=kill transaction=own", KILLED + fact("effect", A, A)),
    (4, "event=kill", sent(A) + ran(A, replica="victim") + SETTLED + KILL + AGAIN),
    (4, "event=kill", sent(A) + ran(A, replica="victim") + ran(A, replica="victim") + KILL),
    (4, "event=kill", sent(A) + FIRST + KILL + AGAIN),
    (0, "event=kill outbox=table", sent(A) + FIRST + KILL + AGAIN),
    (4, "event=kill outbox=table", KILL + sent(A) + FIRST + AGAIN),
    (0, "event=outage", sent(A) + SETTLED + FIRST + OUTAGE + AGAIN),
    (4, "event=outage", sent(A) + FIRST + SETTLED + OUTAGE + AGAIN),
    (4, "event=outage", OUTAGE + sent(A) + FIRST + AGAIN),
    (4, "event=outage", OUTAGE + sent(A) + FIRST + LAPSED + AGAIN),
    (4, "event=outage", OUTAGE + sent(A) + FIRST + STALLED + AGAIN),
    (0, "event=outage", OUTAGE + sent(A) + FIRST + STALLED + LAPSED + AGAIN),
    (4, "event=outage", OUTAGE + STALLED + LAPSED + sent(A) + FIRST + AGAIN),
    (4, "event=blip", sent(A) + BEGUN + BLIP + AGAIN + ENDED),
    (0, "event=blip source=rowlock", sent(A) + BEGUN + BLIP + ENDED + AGAIN),
    (4, "event=timeout source=rowlock", sent(A) + FIRST + AGAIN),
    (
        0,
        "event=timeout source=rowlock",
        sent(A) + BEGUN + ran(A, steps=["handled", "end"], replica="one", time=9.0) + AGAIN,
    ),
    (4, "pace=slow", sent(A) + BEGUN + fact("stopping", replica="one") + ENDED + AGAIN),
    (0, "pace=slow", sent(A) + BEGUN + fact("stopping", replica="one", time=-9.0) + ENDED + AGAIN),
    (3, "order=key event=kill", sent(A, B) + ran(A, B, replica="victim") + KILL + AGAIN),
    (0, "order=key event=kill", sent(A, B) + ran(A, B, replica="victim") + KILL + AGAIN + ran(B, call="b")),
    (13, "order=key", sent(A, B) + together(A, B)),
    (13, "order=key event=outage", sent(A) + BEGUN + OUTAGE + AGAIN + ENDED),
    (0, "order=key event=outage handler=def", sent(A) + BEGUN + OUTAGE + AGAIN + ENDED),
    (0, "order=key pace=slow", sent(A) + BEGUN + BLOCKED[0] + AGAIN + BLOCKED[1] + ENDED),
    (0, "order=key pace=slow", UNBLOCKED_BESIDE + fact("health", count=200, time=9.0)),
    (13, "order=key pace=slow", LONG_AFTER_THE_BLOCK + fact("health", count=200, time=9.0)),
    (4, "pace=slow inbox=done", sent(A) + BLOCKED[0] + AGAIN + BLOCKED[1] + FIRST),
    (4, "pace=slow", sent(A) + BLOCKED[0] + AGAIN + BLOCKED[1] + FIRST),
    (4, "pace=slow inbox=done", BLOCKED[0] + sent(A) + AGAIN + BLOCKED[1] + FIRST),
    (14, "limit=running", sent(A) + BEGUN + fact("saturated", A, C) + ENDED),
    (0, "limit=running", sent(A, C) + together(A, C)[:2] + fact("saturated", A, C) + together(A, C)[2:]),
    (0, "change=group", sent(A) + ran(A) + fact("subscribed")),
    (1, "change=group", fact("subscribed") + sent(A) + ran(A)),
    (4, "source=stream event=restart", sent(A, C) + ran(A) + fact("drained") + ran(A, C)),
    (4, "source=wal event=restart handler=batch", sent(A, C) + ran(A, C) + fact("drained") + fact("handled", A, C)),
    (5, "event=failing", sent(A) + fact("give up", A) + ran(A)),
    (6, "limit=running", sent(A, B, C) + together(A, B, C)),
    (6, "limit=key", sent(A, B) + together(A, B)),
    (6, "limit=rate", sent(*MANY) + ran(*MANY)),
    (7, "", fact("health", count=500)),
    (7, "event=outage", fact("away", text="outage") + fact("health", count=200) + fact("back")),
    (7, "", fact("health", count=503) + fact("finished")),
    (8, "", fact("rows", text="tracked", count=1)),
    (8, "", fact("log", text="again") * (LOG_LINES + 1)),
    (0, "expiry=dead", sent(STALE) + REFUND + fact("dead", STALE) + fact("record", STALE, text="expired")),
    (21, "expiry=dead", sent(STALE) + fact("dead", STALE)),
    (21, "expiry=dead transaction=own", sent(STALE) + REFUND + REFUND + fact("dead", STALE)),
    (1, "expiry=dead", sent(STALE)),
    (1, "expiry=expires", sent(STALE) + fact("dead", STALE)),
    (9, "expiry=expires", sent(STALE) + ran(STALE)),
    (9, "jobs=cancel", sent(UNWANTED) + fact("cancelled", UNWANTED) + fact("begin", UNWANTED)),
    (10, "jobs=records", sent(A) + ran(A) + fact("record", A, text="running")),
    (10, "jobs=records", fact("undone", A) + fact("record", A, text="waiting")),
    (10, "jobs=cancel", sent(UNWANTED) + fact("record", UNWANTED, text="dropped")),
    (0, REPLACING, sent(A, B) + ran(A, B) + fact("record", A, text="cancelled")),
    (10, REPLACING, REPLACED_LATE),
    (0, IN_CALLER, sent(A, B) + ran(A, B) + fact("record", A, text="cancelled")),
    (10, IN_CALLER, REPLACED_LATE),
    (
        10,
        f"{REPLACING} transaction=store",
        sent(A, B) + ran(A, B) + fact("effect", A, B) + fact("record", A, text="cancelled"),
    ),
    (
        0,
        "jobs=records publisher=unique change=group",
        sent(A, B) + ran(A) + ran(B, group=LATE) + fact("record", B, text="waiting"),
    ),
    (10, "jobs=records publisher=unique change=group", sent(A, B) + ran(A) + fact("record", B, text="waiting")),
    (0, CRASHING, REPLACED_LATE + fact("effect", B)),
    (10, CRASHING, REPLACED_LATE + fact("effect", A, B)),
    (0, f"{REPLACING} transaction=store", UNDONE + fact("record", A, text="cancelled")),
    (4, f"{REPLACING} transaction=store", UNDONE + fact("record", A, text="done")),
    (0, "jobs=sets", SET + ran(A, B) + MERGED),
    (11, "jobs=sets", SET + ran(A, B)),
    (11, "jobs=sets", SET + ran(A, B) + MERGED + MERGED),
    (11, "jobs=sets", SET + ran(A) + fact("merged", A, count=1) + ran(B)),
    (11, "jobs=sets", fact("set", A, B) + fact("merged", count=2)),
    (0, "depends=generator", sent(A) + fact("provided") + ran(A) + fact("cleaned up")),
    (12, "depends=generator", sent(A) + fact("provided") + fact("cleaned up") + ran(A)),
    (12, "depends=generator", sent(A) + fact("provided") + ran(A)),
    (12, "children=replaced", sent(A) + fact("begin", A) * JOBS_PER_PROCESS + ran(A)),
    (15, "", sent(A) + waited() + ran(A)),
    (15, "", sent(A) + waited(group=OTHER_GROUP, text="paused") + ran(A)),
    (0, "change=group", sent(A) + ran(A) + waited() + fact("subscribed") + ran(A, group=LATE, call="late")),
    (15, "change=group", fact("subscribed") + sent(A) + ran(A) + waited() + ran(A, group=LATE, call="late")),
    (0, "", sent(A) + waited(count=503) + ran(A)),
    (0, "", sent(A) + waited(text="paused") + ran(A)),
    (0, "", sent(A) + waited("status", text="1 waiting") + ran(A)),
    (0, "", sent(A, B) + BEGUN + waited() + ENDED + ran(B)),
    (0, "", sent(A) + ALARM + ran(A, time=10.0)),
    (16, "", sent(A) + ran(A) + ALARM),
    (16, "", sent(A, C) + ran(C, replica="one", time=8.0) + ALARM + ran(A, time=10.0)),
    (16, "order=key", sent(A, B) + BEGUN + ALARM + ran(A, steps=["handled", "end"], time=10.0) + ran(B, time=10.0)),
    (0, OWN, sent(A) + ran(A, replica="victim") + KILL + AGAIN + fact("effect", A)),
    (4, OWN, sent(A) + ran(A, replica="victim") + KILL + AGAIN + fact("effect", A, A)),
    (4, OWN, sent(A) + FIRST + KILL + AGAIN + fact("effect", A)),
    (4, "transaction=own outbox=tracked event=kill", KILLED + fact("effect", A, A)),
    (4, f"{OWN} inbox=done", KILLED + fact("effect", A, A)),
    (0, TRACKED, sent(A) + BESIDE),
    (0, f"{TRACKED} inbox=done", sent(A) + BESIDE),
    (4, f"{TRACKED} inbox=claim", sent(A) + BESIDE),
    (4, f"{TRACKED} transaction=own", sent(A) + BESIDE + fact("effect", A)),
    (4, TRACKED, sent(A) + FIRST + LATER),
    (4, TRACKED, sent(A) + FIRST + LATER),
    (4, f"{TRACKED} order=key", sent(A) + FIRST + LATER),
    (0, "outbox=tracked event=blip", sent(A) + FIRST + BLIP + LATER),
    (4, "outbox=tracked event=blip order=key", sent(A) + FIRST + BLIP + LATER),
    (0, f"{TRACKED} neighbours=group", sent(A) + FIRST + ran(A, group=LATE) + ran(A, group=LATE, call="b", time=9.0)),
    (3, f"{TRACKED} order=key", sent(A, B) + KILL + ran(B, A)),
    (3, f"{TRACKED} order=key", sent(A, B) + ran(A, B, replica="victim") + KILL + LATER),
    (0, f"{TRACKED} order=key publisher=handler", sent(A, B) + KILL + ran(B, A)),
    (3, f"{TRACKED} order=key publisher=handler", KILL + sent(A, B) + ran(B, A)),
    (0, "outbox=tracked order=key event=blip", sent(A, B) + BLIP + ran(B, A)),
    (3, "outbox=tracked order=key event=blip", sent(A, B) + SETTLED + BLIP + ran(B, A)),
    (3, "order=key event=failover", during("failover", sent(A, B)) + ran(B, A)),
    (1, "event=failover", sent(A) + fact("lacking", A) + during("failover")),
    (4, "event=failover", sent(A) + FIRST + SETTLED + during("failover") + AGAIN),
    (0, "event=lost", fact("attempt", text="a", count=1) + fact("attempt", text="a", count=2)),
    (17, "event=lost", fact("attempt", text="a", count=1) + fact("attempt", text="b", count=2)),
    (4, "event=lost", sent(A) + during("lost", FIRST, AGAIN)),
    (0, "event=lost source=rabbit", sent(A) + during("lost", FIRST, AGAIN)),
    (4, "event=silent source=rowlock", sent(A) + BEGUN + during("silent", ENDED, AGAIN)),
    (0, "event=silent", sent(HELD) + ran(HELD)[:1] + during("silent", ran(HELD)[1:])),
    (18, "event=silent", sent(HELD) + ran(HELD)[:1] + during("silent", ran(HELD)[2:], ran(HELD, call="again"))),
    (0, "event=cutoff", sent(A) + during("cutoff", FIRST, AGAIN, fact("left"), replica="one")),
    (4, "event=cutoff", sent(A) + during("cutoff", FIRST, AGAIN, fact("left"), replica="three")),
    (19, "event=cutoff", during("cutoff", sent(A), fact("left", A), replica="one") + ran(A)),
    (0, "event=full outbox=always", during("full", sent(*MANY), ran(*MANY) * 2, ran(MANY[0]) * PROBES)),
    (20, "event=full outbox=always", during("full", sent(*MANY), ran(*MANY) * 3)),
    (4, "event=full outbox=always", during("full") + sent(A) + ran(A, A)),
    ("crashed", "event=refusal", during("refusal", fact("crashed", text="BrokerRefused"))),
]


@pytest.mark.sampled
@pytest.mark.parametrize(("rule", "line", "entries"), LEDGERS)
def test_a_ledger_breaks_its_rule(rule, line, entries, tmp_path):
    with closing(Ledger(tmp_path / "ledger")) as ledger:
        for kind, items, facts in entries:
            ledger.note(kind, *items, **{"time": 1.0, **facts})
        broken = [fault.partition(":")[0] for fault in judge(Case.parse(line), ledger)]
    assert broken == {0: [], "crashed": ["crashed"]}.get(rule, [f"rule {rule}"])
