"""Adds up the subscriptions of each template for the metrics, so that the values of users never become labels."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import asdict, replace

from streamfw.broker import Health
from streamfw.engine.assembly.built import BuiltSubscriber
from streamfw.engine.runtime.state.plan import Counters
from streamfw.observe.diagnosis import Diagnosis, gravest
from streamfw.observe.metrics import _GAUGES
from streamfw.observe.snapshot import SubscriberSnapshot


def total_of(
    model: SubscriberSnapshot, parts: Sequence[SubscriberSnapshot], counting: Sequence[BuiltSubscriber]
) -> SubscriberSnapshot:
    """Return `model` with the sums of its subscriptions. `counting` has those, and the model for the ones that left.

    Alerts ignore a paused subscriber. So a paused subscription counts only if all are paused.
    """
    working = [one for one in parts if one.running and not one.paused]
    shown = working or [one for one in parts if one.paused]
    diagnosis = gravest([one.diagnosis for one in shown] or [Diagnosis("idle", "it has no subscriptions")])
    counters = Counters.sum(counters for one in counting for counters in (one.earlier, one.pump.counters))
    gauges = {name: 0.0 for name, *_ in _GAUGES} | _sum(one.gauges for one in shown)
    gauges["workers"] = model.subscription.workers
    return replace(
        model,
        running=True,
        paused=bool(shown) and not working,
        health=Health(all(one.health.ok for one in shown)),
        diagnosis=diagnosis,
        counters={**asdict(counters), "timeouts": sum(one.pump.worker_pool.timeouts for one in counting)},
        gauges=gauges,
        source=_sum(one.source for one in shown),
    )


def _sum(gauges: Iterable[Mapping[str, float]]) -> dict[str, float]:
    total: dict[str, float] = {}
    for name, value in (item for one in gauges for item in one.items()):
        so_far = total.get(name, 0)
        total[name] = max(so_far, value) if name == "oldest_seconds" else so_far + value
    return total
