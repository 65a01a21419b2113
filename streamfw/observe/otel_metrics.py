"""An app's metrics for OpenTelemetry (extra ``otel``).

    export_metrics(app)

They are read whenever the configured reader collects, under the names of `streamfw.observe.metrics` with dots
(``streamfw.messages.acknowledged``). Durations of handlers are two counters, their number and their sum in seconds,
because the API accepts no finished histograms. `OtelTracer` measures each of them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from typing import Final

try:
    from opentelemetry.metrics import CallbackOptions, MeterProvider, Observation, get_meter
except ImportError as error:
    raise ImportError("metrics by OpenTelemetry need its API: pip install 'streamfw[otel]'") from error

from .metrics import KNOWN, Distribution, HasMetrics, Metric

__all__ = ["export_metrics"]

_FRESH: Final = 0.5  # seconds in which all instruments of one collection read the same values
_DURATIONS: Final = "streamfw_handler_duration_seconds"


def export_metrics(app: HasMetrics, provider: MeterProvider | None = None) -> None:
    """Create an instrument for each metric of `app`. Call it once per app. `provider` defaults to the global one."""
    meter = get_meter("streamfw", meter_provider=provider)
    reading = _Reading(app)
    for name, (kind, text) in KNOWN.items():
        callbacks = [reading.of(name, _value)]
        if kind == "counter":
            meter.create_observable_counter(_dotted(name), callbacks, description=text)
        else:
            meter.create_observable_gauge(_dotted(name), callbacks, description=text)
    for suffix, measure, unit in (("count", _count, "{message}"), ("sum", _sum, "s")):
        meter.create_observable_counter(
            f"streamfw.handler.duration.{suffix}", [reading.of(_DURATIONS, measure)], unit, "Durations of handlers."
        )


def _dotted(name: str) -> str:
    return name.removesuffix("_total").replace("_", ".")


class _Reading:
    """The current metrics, read once per collection."""

    def __init__(self, app: HasMetrics) -> None:
        self._app = app
        self._until = 0.0
        self._found: Mapping[str, list[Metric]] = {}

    def of(self, name: str, measure: Callable[[Metric], float]) -> Callable[[CallbackOptions], Iterable[Observation]]:
        """Return the callback of an instrument."""

        def observe(options: CallbackOptions) -> Iterable[Observation]:
            return [Observation(measure(one), dict(one.labels)) for one in self._read().get(name, ())]

        return observe

    def _read(self) -> Mapping[str, list[Metric]]:
        now = time.monotonic()
        if now > self._until:
            found: dict[str, list[Metric]] = {}
            for metric in self._app.metrics():
                found.setdefault(metric.name, []).append(metric)
            self._found = found
            self._until = now + _FRESH
        return self._found


def _value(metric: Metric) -> float:
    assert not isinstance(metric.value, Distribution)
    return metric.value


def _count(metric: Metric) -> float:
    assert isinstance(metric.value, Distribution)
    return metric.value.count


def _sum(metric: Metric) -> float:
    assert isinstance(metric.value, Distribution)
    return metric.value.sum
