"""Finds a process in which a handler fails every message, while the same handler succeeds in other processes.

That points to a local fault, such as a wrong password. A *replica* is one subscriber in one process. A process knows
only its own failures (`Diagnosis.fails_all`), but ``status`` and the dashboard read several processes, and pass each
reading to `ReplicaComparison.add`. No I/O.

A success elsewhere counts only if it came after the failures were reported. Otherwise every outage of a service that
all processes call would blame the process that noticed it first.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from streamfw.observe.http.activity import SubscriberActivity
from streamfw.observe.http.reports import Report
from streamfw.util.quantities import counted

from .findings import Finding, as_sentence


class _Replica(NamedTuple):
    """One subscriber in one process. `subscriber`: its handler, broker, name and group."""

    process: str
    subscriber: tuple[str, str, str, str]
    run_id: str  # containers can have the same host name and pid


class ReplicaComparison:
    """Compares successive readings of the same processes."""

    def __init__(self) -> None:
        self._last_reading: dict[_Replica, SubscriberActivity] = {}
        # For each replica that fails every message: the others that have succeeded since.
        self._working_peers: dict[_Replica, set[_Replica]] = {}

    def add(self, reports: Mapping[str, Sequence[Report]]) -> None:
        """Record a reading: the reports of each address."""
        reading = {
            _Replica(
                f"process {report.pid} ({address})",
                (activity.handler, activity.broker, activity.name, activity.group),
                report.activity.run_id,
            ): activity
            for address, address_reports in reports.items()
            for report in address_reports
            for activity in report.activity.subscribers
        }
        succeeded = [
            replica for replica in reading.keys() & self._last_reading.keys() if self._has_succeeded(replica, reading)
        ]
        earlier_peers = self._working_peers
        self._working_peers = {}
        self._last_reading = reading
        failing = [replica for replica, activity in reading.items() if activity.diagnosis.fails_all]
        for replica in failing:
            others = set[_Replica]()
            # It already failed in the previous reading, so new successes came after its failures.
            if replica in earlier_peers:
                others = earlier_peers[replica] | {
                    other for other in succeeded if other.subscriber == replica.subscriber
                }
            # Forget the peers that have disappeared, or now fail too.
            self._working_peers[replica] = others.intersection(reading).difference(failing)

    def _has_succeeded(self, replica: _Replica, reading: Mapping[_Replica, SubscriberActivity]) -> bool:
        """Return whether a replica has acknowledged a message since the last reading."""
        acked_before = self._last_reading[replica].counters.get("acked")  # a paused subscriber reports none
        return acked_before is not None and reading[replica].counters.get("acked", 0) > acked_before

    @property
    def is_undecided(self) -> bool:
        """Whether a further reading could show that a process fails while others succeed."""
        failing = self._working_peers  # its keys are the failing replicas
        subscribers = {replica.subscriber for replica, others in failing.items() if not others}
        # Does such a subscriber have a replica that is not failing?
        return any(replica.subscriber in subscribers for replica in self._last_reading.keys() - failing.keys())

    def findings(self) -> Iterator[Finding]:
        """Yield one finding for each subscriber and process that fails while others succeed."""
        for replica, others in self._working_peers.items():
            activity = self._last_reading[replica]
            if others:
                elsewhere = (
                    f"It succeeds in {len(others)} of {counted(self._count_replicas(replica) - 1, 'other replica')}"
                )
                advice = "Check the configuration and the network of this process, or stop it."
                title = f"Subscriber {activity.handler} fails every message in {replica.process}"
                yield Finding("failing", title, f"{elsewhere}. {advice} {as_sentence(activity.diagnosis.reason)}")

    def _count_replicas(self, replica: _Replica) -> int:
        return sum(other.subscriber == replica.subscriber for other in self._last_reading)
