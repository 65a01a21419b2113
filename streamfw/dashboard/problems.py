"""Finds what is unhealthy in the last readings, and why. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from streamfw.http.reports import Report
from streamfw.observe.diagnosis import UNREAD, Diagnosis, State, WaitingRetry, gravest, of_queue
from streamfw.observe.outbox_queues import outbox_wait
from streamfw.util.quantities import age, counted

from .brokers import PATIENCE, RETRIES, BrokerWatcher, Queue
from .processes import ProcessWatcher
from .rates import WINDOW, Flow
from .service import QueueKey, Subscriber

__all__ = ["WORDS", "Problem", "problems_of", "retries_of"]

WORDS: Final[Mapping[State, str]] = {
    "busy": "all workers busy",
    "held": "held by a key",
    "limited": "waiting for a limit",
    "away": "broker away",
}
"""The states whose names say too little alone."""
_FAILING: Final = 0.25  # the share of failed attempts that is pointed out
_FEW: Final = 5  # fewer failures say nothing about a share


class Problem(NamedTuple):
    """Something unhealthy. `grave`: work has stopped. `page`: where to look. `state`: a word for its `queue`."""

    grave: bool
    title: str
    reason: str
    page: str
    queue: QueueKey | None = None
    state: str = ""


def problems_of(brokers: Sequence[BrokerWatcher], processes: ProcessWatcher, late: float, now: float) -> list[Problem]:
    """Return all problems, the grave ones first. `late`: seconds that a message may wait."""
    outages = list(_outages(brokers, processes.rates.flows, now))
    details = [problem for broker in brokers for detail in broker.details for problem in detail.problems]
    found = [*outages, *(Problem(False, title, reason, "brokers") for title, reason in details)]
    for name, error in processes.errors.items():
        found.append(Problem(True, f"The app at {name} does not answer", error, "subscribers"))
    for name, reports in processes.reports.items():
        found += [problem for report in reports for problem in _of_process(name, report, bool(outages))]
    flows: dict[QueueKey, dict[str, Flow]] = {}
    for subscriber, flow in processes.rates.flows.items():
        flows.setdefault(subscriber.queue, {})[subscriber.handler] = flow
    queues = [queue for broker in brokers if broker.error is None for queue in broker.queues.values()]
    for queue in sorted(queues, key=lambda one: (-(one.depth.oldest or 0.0), -(one.depth.waiting or 0))):
        found += _of_queue(queue, flows.get(queue.key, {}), late)
    for subscriber, flow in processes.rates.flows.items():
        found += _of_subscriber(subscriber, flow)
    unique = {(one.title, one.reason, one.queue and one.queue[:2]): one for one in found}
    return sorted(unique.values(), key=lambda one: (not one.grave, one.page == "letters"))


def _outages(brokers: Sequence[BrokerWatcher], flows: Mapping[Subscriber, Flow], now: float) -> Iterator[Problem]:
    """Yield one problem for each broker that is away, however many subscribers wait for it."""
    away = [found for flow in flows.values() if (found := flow.diagnosis) is not None and found.state == "away"]
    waiting = f" {counted(len(away), 'subscriber')} will go on when it is back." if away else ""
    unread = [one for one in brokers if one.error is not None or now - (one.asked_at or now) > PATIENCE]
    for broker in unread:
        stale = "" if broker.read_at is None else f" Its numbers are {age(max(0.1, now - broker.read_at))} old."
        if broker.error is not None:
            reason = f"{broker.error.rstrip('.')}. The dashboard keeps trying.{waiting}{stale}"
            yield Problem(True, f"Broker {broker.url} cannot be read", reason, "brokers")
        else:
            reason = f"The dashboard asked {age(now - (broker.asked_at or now))} ago.{waiting}{stale}"
            yield Problem(True, f"Broker {broker.url} does not answer", reason, "brokers")
    if away and not unread:
        yield Problem(True, "The app cannot reach a broker", _sentence(away[0]) + waiting, "subscribers")


def _of_process(endpoint: str, report: Report, in_outage: bool) -> Iterator[Problem]:
    health, process = report.health, f"process {report.pid} ({endpoint})"
    if not report.responds:
        yield Problem(True, f"The event loop of {process} is blocked", "A handler may be blocking it.", "subscribers")
    if health.error:
        yield Problem(True, f"There is an error in {process}", health.error, "subscribers")
    elif not health.ok and not health.subscribers and not in_outage:
        reason = "It is starting or stopping, or waits for its broker."
        yield Problem(True, f"The app does not run in {process}", reason, "subscribers")
    kinds = {"Subscriber": health.subscribers, "Broker": health.brokers, "Component": health.components}
    for kind, parts in kinds.items():
        for name, part in parts.items():
            # An outage makes most parts unhealthy. Handlers that hang or fail are problems of their own.
            own = name in health.states and health.states[name].state not in ("away", "blocked")
            if not part.ok and (own or not in_outage):
                yield Problem(True, f"{kind} {name} is unhealthy", part.detail, "subscribers")


def retries_of(queue: Queue, flows: Iterable[Flow]) -> list[WaitingRetry]:
    """Return the waiting retries that the broker or a process knows, the next one first."""
    found = {one.message_id: one for flow in flows for process in flow.now for one in process.retries}
    found |= {one.message_id: WaitingRetry.of(one) for one in queue.retries}
    return sorted(found.values(), key=lambda one: one.due)


def _diagnosis(queue: Queue, flows: Mapping[str, Flow]) -> Diagnosis:
    of_broker = of_queue(queue.depth, queue.retries, more=len(queue.retries) >= RETRIES)
    found = [flow.diagnosis for flow in flows.values() if flow.diagnosis is not None]
    return gravest(found if found and of_broker.state == "stopped" else [of_broker, *found])


def _sentence(diagnosis: Diagnosis) -> str:
    return f"{diagnosis.reason[:1].upper()}{diagnosis.reason[1:].rstrip('.')}."


def _of_queue(queue: Queue, flows: Mapping[str, Flow], late: float) -> Iterator[Problem]:
    depth, key = queue.depth, queue.key
    waiting = depth.waiting or 0
    name = f"{key.name} ({key.group})" if key.group else key.name
    facts = f"{counted(waiting, 'message')} waiting" + (
        f", the oldest for {age(depth.oldest)}." if depth.oldest else "."
    )
    diagnosis = _diagnosis(queue, flows)
    word = WORDS.get(diagnosis.state, diagnosis.state)
    fails = diagnosis.state == "retrying" and any(one.error for one in retries_of(queue, flows.values()))
    if depth.dead_letters:
        if waiting:
            title, reason = f"{counted(waiting, 'dead letter')} in {key.name}", "See their errors, and requeue them."
            yield Problem(False, title, reason, "letters", key, "dead letters")
    elif depth.paused:
        yield Problem(
            False, f"{name} is paused", f"{facts} It stays paused until it is resumed.", "queue", key, "paused"
        )
    elif not key.group and (wait := outbox_wait(key.name)) is not None:
        yield Problem(False, wait.title, f"{facts} {wait.advice}", "queue", key, wait.state)
    elif not key.group:
        reason = f"{facts} Its subscriber has never run, or the name is misspelt."
        yield Problem(False, f"No group reads {name}", reason, "queue", key, "no group")
    elif diagnosis.state == "away":
        return  # see `_outages`
    elif fails or diagnosis.state in ("held", "overdue"):
        yield Problem(not diagnosis.ok, f"{name} is {word}", _sentence(diagnosis), "queue", key, word)
    elif not waiting:  # all may be in work, and never end
        for handler, flow in flows.items():
            if flow.longest > late:
                yield Problem(False, f"{name} has a slow call", _running(handler, flow), "queue", key, "slow")
    elif depth.consumers == 0 and not depth.in_work and not any(flow.gauge("busy") for flow in flows.values()):
        yield Problem(True, f"{name} has no consumer", f"{facts} {_cause(queue, flows)}", "queue", key, "no consumer")
    elif (depth.oldest or 0.0) > late:
        state = "behind" if _moves(queue, flows) else "stuck"
        yield Problem(state == "stuck", f"{name} is {state}", f"{facts} {_cause(queue, flows)}", "queue", key, state)
    elif depth.oldest is None and _never_falls(queue):
        yield Problem(False, f"{name} is growing", f"{facts} {_cause(queue, flows)}", "queue", key, "growing")


def _moves(queue: Queue, flows: Mapping[str, Flow]) -> bool:
    """Return whether messages leave a queue. Until it was watched for a while, messages in work count as that."""
    recent = queue.recent
    if any(flow.handled for flow in flows.values()) or (queue.trend or 0.0) < 0:
        return True
    if queue.depth.in_work and (not recent or recent[0].at - recent[-1].at < WINDOW):
        return True
    published = [one.at - one.oldest for one in recent if one.oldest]
    return bool(published) and published[0] > published[-1] + 1  # its oldest message is another one


def _never_falls(queue: Queue) -> bool:
    """For brokers that know no age: whether messages have waited for a minute, and have become more."""
    recent = queue.recent
    counts = [one.waiting or 0 for one in reversed(recent)]
    grows = len(counts) > 1 and 0 < counts[0] < counts[-1] and all(a <= b for a, b in pairwise(counts))
    return grows and recent[0].at - recent[-1].at >= 60


def _cause(queue: Queue, flows: Mapping[str, Flow]) -> str:
    """Return the likeliest reason why messages wait."""
    for handler, flow in flows.items():
        if flow.now and flow.paused == len(flow.now):
            return f"Subscriber {handler} is paused."
        if _fails(flow):
            return f"Subscriber {handler} is failing."
    if (diagnosis := _diagnosis(queue, flows)).state in ("retrying", "limited", "busy", "blocked"):
        return _sentence(diagnosis)
    for handler, flow in flows.items():
        if flow.longest > WINDOW:
            return _running(handler, flow)
        if 0 < flow.gauge("workers") <= flow.gauge("busy"):  # with handlers too quick for the state `busy`
            return f"All workers of {handler} are busy."
    depth = queue.depth
    if (depth.unread or 0.0) > UNREAD and not depth.consumers and not depth.in_work:
        return f"A consumer was last seen {age(depth.unread or 0.0)} ago."
    if (trend := queue.trend) is not None and trend < 0:
        return f"At this rate it is empty in {age((depth.waiting or 0) / -trend * 60)}."
    if _moves(queue, flows):
        return "Its consumers do not catch up."
    if depth.in_work:
        return "The messages in work do not end."
    return "No message is in work. Does the app run?"


def _running(handler: str, flow: Flow) -> str:
    return f"A call of {handler} has been running for {age(flow.longest)}."


def _fails(flow: Flow) -> bool:
    return flow.recent.failed >= max(_FEW, _FAILING * (flow.recent.failed + flow.recent.handled))


def _of_subscriber(subscriber: Subscriber, flow: Flow) -> Iterator[Problem]:
    handler, recent = subscriber.handler, flow.recent
    if flow.paused:
        reason = f"It takes no messages in {flow.paused} of {len(flow.now)} processes."
        yield Problem(False, f"Subscriber {handler} is paused", reason, "subscribers")
    if _fails(flow):
        reason = f"{recent.failed:,} of {recent.failed + recent.handled:,} attempts failed in {recent.seconds:.0f} s."
        yield Problem(not recent.handled, f"Subscriber {handler} is failing", reason, "subscribers")
