"""Finds a process whose handler fails every message while it succeeds in others. No I/O.

A process knows only its own failures (`Diagnosis.fails_all`). ``status`` and the dashboard read several processes. A
success elsewhere counts only if it came after the failures were reported. Otherwise every outage of a service that all
processes call would blame the process that noticed it first.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from streamfw.util.quantities import counted

from .findings import Finding, sentence
from .http.activity import SubscriberActivity
from .http.reports import Report


class _Replica(NamedTuple):
    process: str
    subscriber: tuple[str, str, str, str]
    run_id: str  # containers can have the same host name and pid


class Replicas:
    """Compares successive readings of the same processes."""

    def __init__(self) -> None:
        self._last: dict[_Replica, SubscriberActivity] = {}
        self._succeeded_beside: dict[_Replica, set[_Replica]] = {}  # for each replica that fails every message

    def add(self, reports: Mapping[str, Sequence[Report]]) -> None:
        """Note a reading: the reports of each address."""
        now = {
            _Replica(
                f"process {report.pid} ({address})",
                (one.handler, one.broker, one.name, one.group),
                report.activity.run_id,
            ): one
            for address, some in reports.items()
            for report in some
            for one in report.activity.subscribers
        }
        succeeded = [replica for replica in now.keys() & self._last.keys() if self._has_succeeded(replica, now)]
        before = self._succeeded_beside
        self._succeeded_beside = {}
        self._last = now
        failing = [replica for replica, one in now.items() if one.diagnosis and one.diagnosis.fails_all]
        for replica in failing:
            others = set[_Replica]()
            if replica in before:
                others = before[replica] | {other for other in succeeded if other.subscriber == replica.subscriber}
            self._succeeded_beside[replica] = others.intersection(now).difference(failing)

    def _has_succeeded(self, replica: _Replica, now: Mapping[_Replica, SubscriberActivity]) -> bool:
        before = self._last[replica].counters.get("acked")  # a paused subscriber reports none
        return before is not None and now[replica].counters.get("acked", 0) > before

    @property
    def is_undecided(self) -> bool:
        """Whether a further reading could show that a process fails beside others."""
        failing = self._succeeded_beside
        subscribers = {replica.subscriber for replica, others in failing.items() if not others}
        return any(replica.subscriber in subscribers for replica in self._last.keys() - failing.keys())

    def findings(self) -> Iterator[Finding]:
        """Yield one finding for each subscriber and process that fails beside others."""
        for replica, others in self._succeeded_beside.items():
            one = self._last[replica]
            if others and one.diagnosis is not None:
                elsewhere = f"It succeeds in {len(others)} of {counted(self._count(replica) - 1, 'other replica')}"
                advice = "Check the configuration and the network of this process, or stop it."
                title = f"Subscriber {one.handler} fails every message in {replica.process}"
                yield Finding("failing", title, f"{elsewhere}. {advice} {sentence(one.diagnosis.reason)}")

    def _count(self, replica: _Replica) -> int:
        return sum(other.subscriber == replica.subscriber for other in self._last)
