"""The declared parts of the service that a dashboard shows: brokers, subscribers and publishers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from streamfw.app import App
from streamfw.app.places import note_declarations
from streamfw.app.templates import finder_at
from streamfw.broker import Broker
from streamfw.engine.assembly.built import Built, BuiltSubscriber
from streamfw.engine.assembly.resources.job_use import is_finished
from streamfw.features.scheduling.schedule import Schedule
from streamfw.jobs import Jobs, JobStore
from streamfw.jobs.lookup import store_of
from streamfw.jobs.recorder import job_name
from streamfw.observe.depths import Place, mark_repeated
from streamfw.outbox.outbox import queue_of


class QueueKey(NamedTuple):
    """A queue. `broker` is the broker's name in the app."""

    broker: str
    name: str
    group: str


class Subscriber(NamedTuple):
    """A handler at one queue."""

    handler: str
    queue: QueueKey


class Publication(NamedTuple):
    """A handler, or the app itself, that publishes to a name."""

    publisher: str
    broker: str
    name: str


class Service(msgspec.Struct, frozen=True):
    """An app, or a broker alone. Then `app` is None, and nothing is declared. `jobs`: the broker with the records.
    `job_names`: the names that have records. `job_queues`: the queues whose messages have them.
    `job_letters`: for the name of a job, the queue of its dead letters."""

    app: App | None
    name: str
    places: Sequence[Place]
    subscribers: Sequence[Subscriber] = ()
    publications: Sequence[Publication] = ()
    schedules: Mapping[Subscriber, Schedule] = {}
    jobs: str | None = None
    job_names: Sequence[str] = ()
    job_queues: frozenset[QueueKey] = frozenset()
    job_letters: Mapping[str, QueueKey] = {}


def service_of(target: App | Broker) -> Service:
    """Describe an app or a broker. Raises what `App.build` raises."""
    if isinstance(target, Broker):
        jobs = "default" if target.offers(JobStore) else None
        return Service(None, target.describe().partition(":")[0], [Place(target)], jobs=jobs)
    built = target.build()
    name = target.settings.name
    subscribers = [_subscriber(one) for one in built.fixed()]
    publications = _all_publications(built, name)
    jobs = store_of(built.components)
    places = [_place(built, broker, publications) for broker in _shown_brokers(built, publications, jobs)]
    mark_repeated(places)
    note_declarations(places, name, built)
    schedules = _schedules(built)

    job_names = [name for one in built.components if isinstance(one, Jobs) for name in one.names]
    with_jobs = [one for one in built.subscribers if jobs and _has_jobs(one, job_names)]
    job_queues = frozenset(_subscriber(one).queue for one in with_jobs)
    job_letters = {
        _job_name(one, job_names): QueueKey(one.broker, one.subscription.listed_at, "")
        for one in with_jobs
        if one.subscription.listed_at is not None
    }
    publications = list(dict.fromkeys(publications))
    return Service(target, name, places, subscribers, publications, schedules, jobs, job_names, job_queues, job_letters)


def _all_publications(built: Built, app_name: str) -> list[Publication]:
    """Return the publications of the handlers. The app stands for the publishers at all other names."""
    publications = [found for one in built.declared() for found in _publications(one)]
    of_handlers = {(one.broker, one.name) for one in publications}
    for place in map(built.place_of, built.publishers):
        if place not in of_handlers:
            publications.append(Publication(f"app {app_name}", *place))
    return publications


def _shown_brokers(built: Built, publications: Sequence[Publication], jobs: str | None) -> list[str]:
    """Return the names of the brokers. An unused one in memory is left out, unless it is the only one."""
    if len(built.brokers) == 1:
        return list(built.brokers)
    used = {one.broker for one in built.declared()} | {one.broker for one in publications} | {jobs}
    return [name for name, broker in built.brokers.items() if name in used or not broker.process_local]


def _place(built: Built, broker: str, publications: Sequence[Publication]) -> Place:
    return Place(
        built.brokers[broker],
        subscriptions=[one.subscription for one in built.fixed() if one.broker == broker],
        broker_name=broker,
        published=[one.name for one in publications if one.broker == broker],
        outboxes=[queue_of(other) for other in built.brokers if other != broker],
        left_out=[one.subscription for one in built.left_out if one.broker == broker],
        of_templates=finder_at(built, broker),
    )


def _schedules(built: Built) -> dict[Subscriber, Schedule]:
    by_place = {(periodic.broker, periodic.name): periodic.schedule for periodic in built.schedules}
    schedules = {}
    for subscriber in built.subscribers:
        place = subscriber.broker, subscriber.subscription.name
        if subscriber.declaration.schedule and place in by_place:
            schedules[_subscriber(subscriber)] = by_place[place]
    return schedules


def _has_jobs(one: BuiltSubscriber, names: Sequence[str]) -> bool:
    return _job_name(one, names) in names or is_finished(one.compiled.body)


def _job_name(one: BuiltSubscriber, names: Sequence[str]) -> str:
    return job_name(one.declaration.name, one.declaration.source, names)


def _subscriber(one: BuiltSubscriber) -> Subscriber:
    return Subscriber(one.declaration.handler_name, QueueKey(one.broker, one.subscription.name, one.subscription.group))


def _publications(one: BuiltSubscriber) -> list[Publication]:
    declared = one.declaration
    found = [Publication(declared.handler_name, *one.place_of(to)) for to in one.targets()]
    return found + ([Publication(declared.schedule, one.broker, one.subscription.name)] if declared.schedule else [])
