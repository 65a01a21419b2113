"""Builds an app: turns its declarations into plans, and finds all mistakes.

The steps are in `Builder.build`. The module `services` makes the parts that the whole app shares. From those parts,
`subscribers` builds each subscriber, and `publisher_use` builds each publisher. This module adds the checks that
concern several subscribers or publishers. No step stops at a mistake: all report to one `Findings`, which raises the
mistakes together at the end.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.component import Component
from streamfw.engine.publishing.publisher import Publisher
from streamfw.errors import StreamError
from streamfw.features.scheduling.schedule import Schedule
from streamfw.features.scheduling.scheduler import Scheduler
from streamfw.inbox.inbox import inbox_warnings
from streamfw.vocabulary.declaration import Declaration

from .built import AppDeclaration, Built, BuiltSubscriber, subscriptions_at
from .findings import Findings
from .resources.components import component_mistakes, components_among
from .resources.publisher_use import PublisherUse, unread_warnings
from .resources.services import Services, make_services
from .selection import Selection
from .subscribing.handlers import HandlerCompiler
from .subscribing.subscribers import SubscriberBuilder
from .subscribing.template_use import with_templates
from .tables.table_routes import route_subscriber, routes_of


class Builder:
    """Builds an app once. `mistakes` are those that the caller has already found."""

    def __init__(self, app: AppDeclaration, mistakes: Sequence[StreamError] = ()) -> None:
        self._app = app
        self._findings = Findings(mistakes)
        self._in_doubt: Sequence[QueueTable] = ()

    def wrong(self, where: str, message: str, location: str = "") -> None:
        """Note a further mistake, which `build` raises with the others. `location` is a file and a line."""
        self._findings.wrong(where, message, location)

    def build(self, declared: Sequence[Declaration], publishers: Sequence[Publisher[Any]]) -> Built:
        """Build the app. Raises one `ExceptionGroup` of `BuildError` and `ConfigError`."""
        findings = self._findings
        declared = list(with_templates(declared, findings))
        selection = Selection(self._app.settings, declared, findings)
        services = make_services(self._app, declared, selection, findings)
        publisher_use = PublisherUse(services, findings)
        builder = SubscriberBuilder(services, selection, HandlerCompiler(services, publisher_use, findings), findings)
        _check_declarations(services, selection, findings)

        by_declaration = {id(d): list(builder.build(d)) for d in services.running}
        subscribers = [built for found in by_declaration.values() for built in found]
        templates = [
            builder.template_of(d, d.template, by_declaration.get(id(d), [])) for d in services.declared if d.template
        ]
        for name, broker in services.brokers.items():
            for mistake in broker.mistakes_of_all(subscriptions_at(name, subscribers)):
                findings.wrong(f"broker {name!r}", mistake)
        components = _checked_components(services, subscribers, findings)
        if builder.schedules:
            readers = {(one.broker, one.subscription.name): one for one in subscribers if one.declaration.schedule}
            components.append(Scheduler(builder.schedules, readers))

        for publisher in publishers:
            publisher_use.add_given(publisher)
        publisher_use.bind_all()
        _note_routes(services, subscribers, findings)

        self._in_doubt = services.tables.in_doubt
        findings.raise_errors()
        findings.warn(*unread_warnings(services.declared, subscribers, publishers, services.tables))
        not_running = [d for d in services.declared if id(d) not in by_declaration and not d.template]
        return Built(
            brokers=services.brokers,
            subscribers=[one for one in subscribers if not one.is_model],
            templates=templates,
            publishers=publisher_use.publishers,
            sync_publishers=publisher_use.sync_publishers,
            publish_paths=services.paths,
            offload=services.offload,
            components=components,
            tables=services.tables,
            origins=self._app.origins,
            warnings=findings.warnings,
            store=services.store.name,
            schedules=[builder.schedule_of(d, d.source) for d in services.declared if isinstance(d.source, Schedule)],
            left_out=[one for d in not_running for one in builder.left_out(d)],
        )

    def tables_in_doubt(self) -> frozenset[str]:
        """Return the tables that may be in the default broker's database or in the store.

        `build` cannot ask the servers, and has assumed the default broker.
        """
        return frozenset(one.table for one in self._in_doubt)


def _check_declarations(services: Services, selection: Selection, findings: Findings) -> None:
    """Check the subscribers against each other and against the configuration, and add the routes to their tables.

    The routes, and the checks of jobs, cover all declared subscribers, including those that run in other processes.
    """
    selection.check_names(services.declared)
    for d in services.declared:
        findings.wrong_subscriber(d, *route_subscriber(services.brokers.get(d.broker_name), d.source))
    selection.check_only(services.declared)
    selection.refuse_duplicates(services.running)
    configured = [selection.configured(d) for d in services.declared]
    for mistake in services.jobs.mistakes(configured):
        findings.wrong("Jobs", mistake)
    findings.warn(*services.jobs.warnings(configured))


def _checked_components(
    services: Services, subscribers: Sequence[BuiltSubscriber], findings: Findings
) -> list[Component]:
    """Return the components in the order of their start, after each has checked how the app uses it.

    Components come from ``components=``, from the middleware, and from the build itself.
    """
    app = services.app
    made: list[object] = [*services.store.added, *services.transactions.orms]
    if services.pools.borrowers:
        made.append(services.pools)
    made += services.outbox.components()
    if services.jobs.keeper:
        made.append(services.jobs.keeper)
    of_subscribers = [d.middleware for d in services.running]
    components = components_among(app.components, app.middleware, app.publish_middleware, *of_subscribers, made)
    users = [(one.using, [*one.using.middleware, *one.compiled.components]) for one in subscribers]
    for name, mistake in component_mistakes(components, users, app.publish_middleware, services.brokers):
        findings.wrong(name, mistake)
    for subscriber in subscribers:
        findings.warn(*inbox_warnings(subscriber.using))
    return components


def _note_routes(services: Services, subscribers: Sequence[BuiltSubscriber], findings: Findings) -> None:
    """Tell each broker that routes names to tables about its subscriptions, and report those that do not fit."""
    for name, broker in services.brokers.items():
        routes = routes_of(broker)
        for one in subscribers:
            if routes and one.broker == name:
                routes.note(one.subscription)
                findings.wrong_subscriber(one.declaration, *routes.mistakes(one.subscription))
