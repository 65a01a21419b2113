"""Lists what needs attention in the last readings. No I/O.

It is a view: states come from `streamfw.observe.diagnosis` and from health, and their wording from
`streamfw.observe.findings`. It adds only what takes a series of readings, such as a trend, and that is never grave.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from streamfw.observe.depths import keeps_topics
from streamfw.observe.diagnosis import (
    SILENT_READER,
    Diagnosis,
    WaitingRetry,
    gravest,
    is_in_transition,
    of_group,
    of_outbox_in_outage,
)
from streamfw.observe.findings import WORDS, Finding, finding_of, sentence, why_behind, without_group
from streamfw.observe.http.reports import Report
from streamfw.observe.presence import silences
from streamfw.outbox.outbox import queue_of
from streamfw.util.addresses import same_broker
from streamfw.util.quantities import age, counted

from .brokers import PATIENCE, RETRIES, BrokerWatcher, Queue
from .processes import ProcessWatcher
from .rates import Flow
from .service import QueueKey, Subscriber

_IN_OUTAGE: Final = ("away", "blocked")  # the states that an outage explains
_FAILING: Final = 0.25  # the share of failed attempts that is pointed out
_FEW: Final = 5  # fewer failures say nothing about a share


class Problem(NamedTuple):
    """Something unhealthy. `grave`: work has stopped. `page`: where to look. `word`: a label for its `queue`."""

    grave: bool
    title: str
    reason: str
    page: str
    queue: QueueKey | None = None
    word: str = ""


def diagnoses_of(brokers: Sequence[BrokerWatcher], processes: ProcessWatcher) -> dict[QueueKey, Diagnosis]:
    """Return the state of each group whose broker can be read."""
    reported: dict[QueueKey, list[Diagnosis]] = {}
    for subscriber, flow in processes.rates.flows.items():
        reported.setdefault(subscriber.queue, []).extend(one.diagnosis for one in flow.now if one.diagnosis)
    found = {}
    for queue in _queues(brokers):
        if queue.key.group:
            more = len(queue.retries) >= RETRIES
            left_behind = bool(queue.depth.left_behind_by)
            of_processes = reported.get(queue.key, ())
            of_claims = queue.behind_keys.diagnosis
            is_silent = any(process.was_last_reader(queue.depth, queue.key.broker) for process in processes.silent)
            found[queue.key] = of_group(
                queue.depth,
                queue.retries,
                more,
                of_processes,
                left_behind,
                of_claims,
                queue.depth.may_be_paused,
                is_silent,
            )
            if queue.depth.backlog and (target := _unread_target(queue, brokers)) is not None:
                found[queue.key] = of_outbox_in_outage(target.url)
    return found


def _unread_target(queue: Queue, brokers: Sequence[BrokerWatcher]) -> BrokerWatcher | None:
    """Return the broker for which a queue is the outbox, if that broker cannot be read."""
    name = queue.key.name.partition(".to-")[0]
    return next((one for one in brokers if one.error is not None and name == queue_of(one.name)), None)


def problems_of(brokers: Sequence[BrokerWatcher], processes: ProcessWatcher, late: float, now: float) -> list[Problem]:
    """Return all problems, the grave ones first. `late`: seconds that a message may wait."""
    outages = list(_outages(brokers, processes.rates.flows, now))
    details = [problem for broker in brokers for detail in broker.details for problem in detail.problems]
    found = [*outages, *(Problem(False, title, reason, "brokers") for title, reason in details)]
    diagnoses = diagnoses_of(brokers, processes)
    found += _of_processes(processes, brokers, diagnoses, in_outage=bool(outages))
    if outages:
        diagnoses = {key: one for key, one in diagnoses.items() if one.state not in _IN_OUTAGE}
    found += _of_queues(brokers, diagnoses, processes.rates.flows, late)
    for subscriber, flow in processes.rates.flows.items():
        found += _of_subscriber(subscriber, flow, diagnoses.get(subscriber.queue))
    unique = {(one.title, one.reason, one.queue and one.queue[:2]): one for one in found}
    return sorted(unique.values(), key=lambda one: (not one.grave, one.page == "letters"))


def _queues(brokers: Sequence[BrokerWatcher]) -> list[Queue]:
    return [queue for broker in brokers if broker.error is None for queue in broker.queues.values()]


def _outages(brokers: Sequence[BrokerWatcher], flows: Mapping[Subscriber, Flow], now: float) -> Iterator[Problem]:
    """Yield one problem for each server that is away, however many names and subscribers it has."""
    away = [found for flow in flows.values() if (found := flow.diagnosis) is not None and found.state == "away"]
    waiting = f" {counted(len(away), 'subscriber')} will go on when it is back." if away else ""
    unread = [one for one in brokers if one.error is not None or now - (one.asked_at or now) > PATIENCE]
    for index, broker in enumerate(unread):
        if any(_is_one_server(broker, other) for other in unread[:index]):
            continue
        stale = "" if broker.read_at is None else f" Its numbers are {age(max(0.1, now - broker.read_at))} old."
        if broker.error is not None:
            reason = f"{broker.error.rstrip('.')}. The dashboard keeps trying.{waiting}{stale}"
            yield Problem(True, f"Broker {broker.url} cannot be read", reason, "brokers")
        else:
            reason = f"The dashboard asked {age(now - (broker.asked_at or now))} ago.{waiting}{stale}"
            yield Problem(True, f"Broker {broker.url} does not answer", reason, "brokers")
    if away and not unread:
        gravest_one = gravest(away)
        yield Problem(
            not gravest_one.ok, "The app cannot reach a broker", sentence(gravest_one.reason) + waiting, "subscribers"
        )


def _is_one_server(one: BrokerWatcher, other: BrokerWatcher) -> bool:
    return same_broker(one.place.broker.address(), other.place.broker.address())


def _of_processes(
    processes: ProcessWatcher,
    brokers: Sequence[BrokerWatcher],
    diagnoses: Mapping[QueueKey, Diagnosis],
    in_outage: bool,
) -> Iterator[Problem]:
    """Yield the problems of the app's processes, except those that an outage or a queue shows already."""
    for name, error in processes.errors.items():
        yield Problem(True, f"The app at {name} does not answer", error, "subscribers")
    states = [(queue.depth, diagnoses[queue.key]) for queue in _queues(brokers) if queue.key in diagnoses]
    for finding in (*silences(processes.silent, states), *processes.rates.replicas.findings()):
        yield Problem(finding.grave, finding.title, finding.reason, "subscribers")

    shown_at_queues = "\n".join(one.reason for one in diagnoses.values() if not one.ok)
    every = [(name, report) for name, reports in processes.reports.items() for report in reports]
    has_ready_process = any(report.health.ok for _, report in every)
    for name, report in every:
        if _is_in_transition(report):
            yield from _of_transition(name, report, has_ready_process, in_outage)
        else:
            yield from _of_process(name, report, in_outage, shown_at_queues)
            if not in_outage:
                yield from _of_its_brokers(report, brokers)


def _is_in_transition(report: Report) -> bool:
    if report.health.error or not report.responds:
        return False
    return bool(report.activity.phase) or any(map(is_in_transition, report.health.states.values()))


def _of_transition(endpoint: str, report: Report, has_ready_process: bool, in_outage: bool) -> Iterator[Problem]:
    """A process that starts or drains is a part of each deploy, and grave only if no other process works."""
    if in_outage or (has_ready_process and report.activity.phase != "starting"):
        return
    title = f"Process {report.pid} ({endpoint}) is {report.activity.phase or 'starting or draining'}"
    others = "Another process is ready." if has_ready_process else "No other known process is ready."
    waits = " It may wait for a broker, or for its lifespan." if report.activity.phase == "starting" else ""
    yield Problem(not has_ready_process, title, others + waits, "subscribers")


def _of_its_brokers(report: Report, brokers: Sequence[BrokerWatcher]) -> Iterator[Problem]:
    """Yield one problem for each server to which a process cannot publish."""
    watchers = {one.name: one for one in brokers}
    named = list[BrokerWatcher]()
    for name, part in report.health.brokers.items():
        watcher = watchers.get(name)
        if part.ok or (watcher is not None and any(_is_one_server(watcher, other) for other in named)):
            continue
        if watcher is not None:
            named.append(watcher)
        yield Problem(True, f"Broker {name} is {part.state or 'unhealthy'}", part.detail, "subscribers")


def _of_process(endpoint: str, report: Report, in_outage: bool, shown_at_queues: str) -> Iterator[Problem]:
    health = report.health
    process = f"process {report.pid} ({endpoint})"
    if not report.responds:
        yield Problem(True, f"The event loop of {process} is blocked", "A handler may be blocking it.", "subscribers")
    if health.error:
        yield Problem(True, f"There is an error in {process}", health.error, "subscribers")
    elif not health.ok and not health.subscribers and not in_outage:
        reason = "It is starting or stopping, or waits for its broker."
        yield Problem(True, f"The app does not run in {process}", reason, "subscribers")
    for name, part in health.subscribers.items():
        diagnosis = health.states.get(name, Diagnosis("blocked", part.detail))  # an earlier release has no states
        # An outage makes most parts unhealthy. Handlers that hang or fail are problems of their own.
        if part.ok or diagnosis.reason in shown_at_queues or (in_outage and diagnosis.state in _IN_OUTAGE):
            continue
        title = f"Subscriber {name} is {WORDS.get(diagnosis.state, diagnosis.state)}"
        yield Problem(True, title, sentence(diagnosis.reason), "subscribers")
    for name, part in health.components.items():
        if not part.ok and not in_outage:
            yield Problem(True, f"Component {name} is {part.state or 'unhealthy'}", part.detail, "subscribers")


def retries_of(queue: Queue, flows: Iterable[Flow]) -> list[WaitingRetry]:
    """Return the waiting retries that the broker or a process knows, the next one first."""
    found = {one.message_id: one for flow in flows for process in flow.now for one in process.retries}
    found |= {one.message_id: WaitingRetry.of(one) for one in queue.retries}
    return sorted(found.values(), key=lambda one: one.due)


def _of_queues(
    brokers: Sequence[BrokerWatcher],
    diagnoses: Mapping[QueueKey, Diagnosis],
    flows: Mapping[Subscriber, Flow],
    late: float,
) -> Iterator[Problem]:
    """Yield at most one problem for each queue, the longest waiting first."""
    queues = sorted(_queues(brokers), key=lambda one: (-(one.depth.oldest or 0.0), -(one.depth.waiting or 0)))
    read_names = sorted({one.key.name for one in queues if one.key.group})
    with_topics = {one.name for one in brokers if keeps_topics(one.place.broker)}
    slow = {subscriber.queue: (subscriber, flow) for subscriber, flow in flows.items() if flow.longest > late}
    for queue in queues:
        depth = queue.depth
        key = queue.key
        finding: Finding | None = None
        if depth.dead_letters:
            if depth.waiting:
                title = f"{counted(depth.waiting, 'dead letter')} in {key.name}"
                yield Problem(False, title, "See their errors, and requeue them.", "letters", key, "dead letters")
        elif not key.group:
            finding = without_group(depth, read_names, key.broker not in with_topics)
        elif key in diagnoses and diagnoses[key].reason != SILENT_READER:
            finding = _with_trend(queue, diagnoses[key], finding_of(depth, diagnoses[key], late))
            if finding is None and key in slow:
                finding = _slow_call(*slow[key])
        if finding is not None:
            paused_in_process = finding.word == "paused" and not depth.paused
            page = "subscribers" if paused_in_process else "queue"  # where the button to resume it is
            yield Problem(finding.grave, finding.title, finding.reason, page, key, finding.word)


def _with_trend(queue: Queue, diagnosis: Diagnosis, finding: Finding | None) -> Finding | None:
    """Add what the readings of the last minute show."""
    depth = queue.depth
    trend = queue.trend or 0.0
    if finding is None and depth.oldest is None and _never_falls(queue):
        reason = f"{counted(depth.backlog or 0, 'message')} waiting. {why_behind(depth, diagnosis)}"
        return Finding("growing", f"{depth.name} ({depth.group}) is growing", reason)
    if finding is not None and finding.word == "behind" and trend < 0:
        empty_in = age((depth.backlog or 0) / -trend * 60)
        return finding._replace(reason=f"{finding.reason} At this rate it is empty in {empty_in}.")
    return finding


def _slow_call(subscriber: Subscriber, flow: Flow) -> Finding:
    reason = f"A call of {subscriber.handler} has been running for {age(flow.longest)}."
    return Finding("slow", f"{subscriber.queue.name} ({subscriber.queue.group}) has a slow call", reason)


def _never_falls(queue: Queue) -> bool:
    """For brokers that know no age: whether messages have waited for a minute, and have become more."""
    recent = queue.recent
    counts = [one.waiting or 0 for one in reversed(recent)]
    grows = len(counts) > 1 and 0 < counts[0] < counts[-1] and all(a <= b for a, b in pairwise(counts))
    return grows and recent[0].at - recent[-1].at >= 60


def _of_subscriber(subscriber: Subscriber, flow: Flow, of_queue: Diagnosis | None) -> Iterator[Problem]:
    handler = subscriber.handler
    recent = flow.recent
    if flow.paused and (of_queue is None or of_queue.state != "paused"):
        reason = f"It takes no messages in {flow.paused} of {len(flow.now)} processes."
        yield Problem(False, f"Subscriber {handler} is paused", reason, "subscribers")
    attempts = recent.failed + recent.handled
    if recent.failed >= max(_FEW, _FAILING * attempts):
        reason = f"{recent.failed:,.0f} of {attempts:,.0f} attempts failed in {recent.seconds:.0f} s."
        yield Problem(False, f"Subscriber {handler} is failing", reason, "subscribers")
