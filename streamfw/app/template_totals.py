"""Adds up the subscriptions of each template for the metrics, so that the values of users never become labels."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import asdict, replace

from streamfw.broker import Health
from streamfw.engine.assembly.built import BuiltSubscriber
from streamfw.engine.runtime.state.plan import PumpCounters
from streamfw.observe.diagnosis import Diagnosis, most_severe
from streamfw.observe.metrics import _GAUGES
from streamfw.observe.snapshot import SubscriberSnapshot


def _total_of_template(
    model: SubscriberSnapshot, snapshots: Sequence[SubscriberSnapshot], subscribers: Sequence[BuiltSubscriber]
) -> SubscriberSnapshot:
    """Return `model` with the sums of the `snapshots` of its subscriptions. The counters come from `subscribers`, which
    has those subscriptions, and the model for the ones that have ended.

    Alerts ignore a paused subscriber. So a paused subscription counts only if all are paused.
    """
    working = [snapshot for snapshot in snapshots if snapshot.running and not snapshot.paused]
    shown = working or [snapshot for snapshot in snapshots if snapshot.paused]
    diagnosis = most_severe(
        [snapshot.diagnosis for snapshot in shown] or [Diagnosis("idle", "it has no subscriptions")]
    )
    counters = PumpCounters.sum(
        counters for subscriber in subscribers for counters in (subscriber.earlier, subscriber.pump.counters)
    )
    gauges = {name: 0.0 for name, *_ in _GAUGES} | _sum_gauges(snapshot.gauges for snapshot in shown)
    gauges["workers"] = model.subscription.workers
    return replace(
        model,
        running=True,
        paused=bool(shown) and not working,
        health=Health(all(snapshot.health.ok for snapshot in shown)),
        diagnosis=diagnosis,
        counters={
            **asdict(counters),
            "timeouts": sum(subscriber.pump.worker_pool.timeouts for subscriber in subscribers),
        },
        gauges=gauges,
        source=_sum_gauges(snapshot.source for snapshot in shown),
    )


def _sum_gauges(gauges: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """Add up gauges by name. For the age of the oldest message, take the maximum."""
    total: dict[str, float] = {}
    for name, value in (item for mapping in gauges for item in mapping.items()):
        so_far = total.get(name, 0)
        total[name] = max(so_far, value) if name == "oldest_seconds" else so_far + value
    return total
