"""The two log lines that report the start and the end of a run.

A *relay* is the component that forwards the messages of an outbox. Its subscribers are marked `internal`, and both
lines count them apart from the user's subscribers.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import msgspec

from streamfw.engine.assembly.built_app import Built, BuiltSubscriber
from streamfw.engine.runtime.pump_plan import PumpCounters
from streamfw.outbox.relay import Relay
from streamfw.util.quantities import counted

logger = logging.getLogger("streamfw")


def log_start(app_name: str, built: Built, connected: Sequence[str]) -> None:
    """Log a line such as "shop runs with 2 subscribers on broker 'default' (..)"."""
    running = [subscriber for subscriber in built.fixed() if subscriber.broker in connected and not subscriber.paused]
    subscribers_text = counted(sum(not subscriber.internal for subscriber in running), "subscriber")
    if templates := sum(bool(template.models) for template in built.templates):
        subscribers_text += f" and {counted(templates, 'template')}"
    if any(subscriber.internal for subscriber in running):
        subscribers_text += " and the outbox's relay"

    urls = {name: broker.describe() for name, broker in built.brokers.items() if built.has_url(name)}
    broker_list = ", ".join(f"{name!r} ({url}, from {built.origins[name]})" for name, url in urls.items())
    brokers_text = f"broker{'' if len(urls) == 1 else 's'} {broker_list}" if urls else "no broker"

    facts = {"app": app_name, "brokers": urls}
    logger.info("%s runs with %s on %s", app_name, subscribers_text, brokers_text, extra=facts)


def log_stop(app_name: str, built: Built) -> None:
    """Log the totals of the run."""
    declared = built.declared()
    total = _total_counters([subscriber for subscriber in declared if not subscriber.internal])
    text = "%s has stopped: %d acknowledged, %d failed and tried again, %d dead letters, %d dropped, %d given back"
    counts = (total.acked, total.retried, total.dead, total.dropped, total.released)

    relays = [component for component in built.components if isinstance(component, Relay)]
    forwarded = sum(relay.forwarded for relay in relays)
    held = sum(relay.gauges().get("held", 0) for relay in relays)  # rows that the broker has refused
    dead = _total_counters([subscriber for subscriber in declared if subscriber.internal]).dead
    if forwarded or dead or held:
        text += f"; the outbox: {forwarded} forwarded, {dead} dead letters"
    if held:
        text += f", {held} refused by the broker and kept"

    facts: dict[str, object] = {"app": app_name, **msgspec.structs.asdict(_total_counters(declared))}
    logger.info(text, app_name, *counts, extra=facts)


def _total_counters(subscribers: Sequence[BuiltSubscriber]) -> PumpCounters:
    return PumpCounters.sum(
        counters for subscriber in subscribers for counters in (subscriber.earlier, subscriber.pump.counters)
    )
