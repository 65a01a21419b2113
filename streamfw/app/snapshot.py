"""Creates the snapshot of an app; see `streamfw.observe.snapshot`."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping

import msgspec

from streamfw.broker import Health
from streamfw.component import Component
from streamfw.contracts.supervisor import supervisor_of
from streamfw.engine.assembly.built import Built, BuiltSubscriber
from streamfw.engine.runtime.health.owners import owner_health
from streamfw.engine.runtime.pump import Pump
from streamfw.engine.runtime.state.plan import Counters
from streamfw.observe.diagnosis import Diagnosis
from streamfw.observe.promises import standing_of
from streamfw.observe.snapshot import AppSnapshot, BrokerSnapshot, ComponentSnapshot, RunningHandler, SubscriberSnapshot
from streamfw.util.addresses import same_broker
from streamfw.util.program import program

from .run import AppRun
from .template_totals import total_of

__all__ = ["snapshot_of", "with_totals"]


def snapshot_of(name: str, built: Built | None, run: AppRun | None) -> AppSnapshot:
    """Return the snapshot of an app. `run` is None while it does not run."""
    failure = None if run is None else run.failure
    subscribers = () if built is None else tuple(_subscriber(one, built, run) for one in list(built.subscribers))
    phase = "" if run is None else run.phase()
    if phase:
        subscribers = tuple(map(_in_transition, subscribers))
    return AppSnapshot(
        name=name,
        started=run is not None and run.started,
        failure=None if failure is None else f"{type(failure).__name__}: {failure}",
        subscribers=subscribers,
        brokers=() if built is None else tuple(_broker(name, built, run) for name in built.brokers),
        components=() if built is None else tuple(_components(built, run)),
        phase=phase,
        run_id="" if run is None else run.id,
        uptime=0.0 if run is None else time.monotonic() - run.began,
    )


def with_totals(app: AppSnapshot, built: Built | None, run: AppRun | None) -> AppSnapshot:
    """Return a snapshot that has each template once, in the place of its subscriptions."""
    if built is None or run is None or not built.templates:
        return app
    taken = {one.subscription: one for one in app.subscribers}
    subscribers = [taken[one.subscription] for one in built.fixed()]
    for model in built.models():
        with run.subscriptions.counting:
            own = [one for one in built.subscribers if one.model is model]
            parts = [taken[one.subscription] for one in own if one.subscription in taken]
            subscribers.append(total_of(_subscriber(model, built, None), parts, [model, *own]))
    return msgspec.structs.replace(app, subscribers=tuple(subscribers))


def _group_is_paused() -> Diagnosis:
    return Diagnosis("paused", f"its group is paused, so it takes no messages until `{program()} resume`")


def _in_transition(one: SubscriberSnapshot) -> SubscriberSnapshot:
    return msgspec.structs.replace(one, diagnosis=msgspec.structs.replace(one.diagnosis, in_transition=True))


def _diagnosis(pump: Pump) -> Diagnosis:
    try:
        return pump.diagnose()
    except Exception as error:  # of its source
        return Diagnosis("blocked", f"health() raised {type(error).__name__}: {error}", False)


def _gauges(ask: Callable[[], Mapping[str, float]]) -> dict[str, float]:
    try:
        return dict(ask())
    except Exception:
        logging.getLogger("streamfw").debug("gauges() raised", exc_info=True)
        return {"gauges_failed": 1}


def _components(built: Built, run: AppRun | None) -> Iterator[ComponentSnapshot]:
    """Number those of one name, or the health of the last would hide that of the others."""
    seen: Counter[str] = Counter()
    for one in (_component(each, run) for each in built.components):
        seen[one.name] += 1
        yield one if seen[one.name] == 1 else msgspec.structs.replace(one, name=f"{one.name} {seen[one.name]}")
    if run is not None and (problem := supervisor_of(run).problem()):
        yield ComponentSnapshot(name="background tasks", running=True, health=Health(False, problem, "blocked"))
    if run is not None and built.templates:
        failures = list(run.subscriptions.failures.values())
        health = Health(False, "; ".join(failures[:3]), "blocked") if failures else Health(True)
        gauges = {"subscriptions": len(run.subscriptions.present)}
        yield ComponentSnapshot(name="templates", running=True, health=health, gauges=gauges)


def _component(one: Component, run: AppRun | None) -> ComponentSnapshot:
    if run is None or not run.components.is_running(one):
        return ComponentSnapshot(name=one.describe(), running=False, health=Health(False, "not running"))
    health = owner_health(one, one.health)
    if health.ok and (stall := run.stalls.of(one)):
        health = Health(False, f"stalled: {stall}", "stalled")
    return ComponentSnapshot(name=one.describe(), running=True, health=health, gauges=_gauges(one.gauges))


def _subscriber(one: BuiltSubscriber, built: Built, run: AppRun | None) -> SubscriberSnapshot:
    broker = built.brokers[one.broker]
    still = SubscriberSnapshot(
        handler=one.declaration.handler_name,
        where=one.declaration.where,
        broker=one.broker,
        subscription=one.subscription,
        capabilities=one.capabilities,
        in_memory=broker.process_local,
        scheme=broker.url.partition(":")[0],
        durations=None if one.durations is None else one.durations.read(),
        cases={} if one.switching is None else dict(one.switching.counts),
        paused=one.paused,
        is_relay=one.internal,
        schedule=one.declaration.schedule,
        standing=standing_of(broker, one.subscription),
    )
    pump: Pump | None = one.pump
    if run is None or pump not in run.pumps:
        if one.paused:
            paused = Diagnosis("paused", "it takes no messages until it is resumed")
            if run is not None and one.paused_everywhere:
                paused = _group_is_paused()
                still = msgspec.structs.replace(still, source=run.backlogs.of(one))
            return msgspec.structs.replace(still, health=Health(True, "paused"), diagnosis=paused)
        if run is not None and run.is_aside(one):
            aside = Diagnosis("away", "its broker is out of reach, so other relays have its messages", False)
            return msgspec.structs.replace(still, diagnosis=aside)
        if run is not None and one.broker not in run.connections:
            away = Diagnosis("away", f"broker {one.broker!r} has not been reached since the start", False)
            return msgspec.structs.replace(still, diagnosis=away)
        return still
    assert pump is not None
    diagnosis = _diagnosis(pump)
    health = owner_health(pump.source, pump.source.health)
    if one.paused_everywhere and diagnosis.ok:  # its last handlers run
        diagnosis = _group_is_paused()
    counters = Counters.sum((one.earlier, pump.counters))
    slots = list(pump.worker_pool.slots)  # copied in one step, because this may be another thread
    if one.model is not None:  # A task that waits for a worker of its template is none.
        slots = [slot for slot in slots if slot.started != math.inf]
    unstarted, oldest = pump.unstarted.read()
    source = {**run.backlogs.of(one), **_gauges(pump.source.gauges)}
    if "oldest_seconds" in source:  # for the broker, a fetched message no longer waits
        source["oldest_seconds"] = max(source["oldest_seconds"], oldest)
    return msgspec.structs.replace(
        still,
        running=True,
        paused=one.paused_everywhere or health.state == "paused",
        health=health if diagnosis.ok else Health(False, diagnosis.reason),
        diagnosis=diagnosis,
        retries=tuple(pump.retries.waiting()),
        counters={
            **msgspec.structs.asdict(counters),
            "timeouts": pump.worker_pool.timeouts,
        },
        gauges={
            "in_flight": pump.in_flight,
            "held": pump.lanes.held,
            "unstarted": unstarted + source.get("buffered", 0),
            "oldest_seconds": oldest,
            "prefetch": pump.prefetch.size,
            "workers": pump.worker_pool.workers,
            "busy": sum(slot.busy for slot in slots),
            **({} if one.model is None else {"shares_workers": 1}),
        },
        source=source,
        handlers=tuple(_handlers(pump)),
    )


def _handlers(pump: Pump) -> list[RunningHandler]:
    now = pump.plan.clock()
    return [
        RunningHandler(tuple(slot.message_ids), now - slot.started, slot.in_thread)
        for slot in list(pump.worker_pool.slots)
        if slot.message is not None and slot.started is not math.inf
    ]


def _alias_of(name: str, built: Built) -> str | None:
    broker = built.brokers[name]
    if broker.process_local or len(built.brokers) == 1:
        return None
    for other in dict.fromkeys(one.broker for one in built.declared()):
        if other == name:
            return None
        if same_broker(built.brokers[other].address(), broker.address()):
            return other
    return None


def _broker(name: str, built: Built, run: AppRun | None) -> BrokerSnapshot:
    path = built.publish_paths[name]
    inbox = None if run is None else run.inboxes.get(name)
    connection = None if run is None else run.connections.get(name)
    locked_out = None if connection is None else connection.locked_out()
    health = path.reachability.health()
    if connection is not None:
        health = owner_health(connection, path.reachability.health)
    if run is not None and health.ok and not (listening := run.hubs[name].health()).ok:
        health = listening
    return BrokerSnapshot(
        name=name,
        url=built.brokers[name].describe(),
        health=Health(False, locked_out) if locked_out else health,
        published=path.transmitter.published,
        refused=path.transmitter.refused,
        requests=None if inbox is None else inbox.waiting,
        late_replies=None if inbox is None else inbox.late,
        alias_of=_alias_of(name, built),
        dropped_broadcasts={} if run is None else run.hubs[name].dropped(),
        has_store=path.destination.has_store,
    )
