"""Builds an app: turns its declarations into plans, and finds all mistakes.

`Builder` goes through the brokers, subscribers and publishers once. It collects the mistakes and raises them in one
`ExceptionGroup`.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from typing import Any

import msgspec

from streamfw.broker import Broker, Capabilities, Connection, NamesQueue, Subscription
from streamfw.brokerkit.option_errors import near, no_broker
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.brokerkit.store.naming import SET_STORE
from streamfw.codec import JsonCodec, encoding_mistake
from streamfw.component import Component, UsingSubscriber
from streamfw.config.settings import SubscriberSettings
from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.contracts.store_backed import StoreBackedSource
from streamfw.engine.publishing.path import PublishPath
from streamfw.engine.publishing.publisher import Publisher
from streamfw.engine.publishing.replies import answering, replying
from streamfw.engine.publishing.sync_publisher import SyncPublisher
from streamfw.engine.runtime.offload.dispatch import Offload
from streamfw.errors import BuildError, ConfigError, StreamError, located
from streamfw.features.limits.keepers import LimitUse, shared_limits
from streamfw.features.limits.limiter import Limiter
from streamfw.features.scheduling.schedule import Schedule
from streamfw.features.scheduling.scheduler import Scheduled, Scheduler
from streamfw.observe.tracing import BrokerFacts
from streamfw.util.functions import location_of, name_of, place_of
from streamfw.vocabulary.declaration import DEFAULT_DEAD_LETTER, Declaration, PublishTarget
from streamfw.vocabulary.lifespan import may_yield
from streamfw.vocabulary.middleware import Call, Middleware

from .brokers import make_brokers, memory_warning, warning_once
from .built import AppDeclaration, Built, BuiltSubscriber, LeftOut, subscriptions_at
from .components import component_mistakes, components_among, each_inbox_once, misplaced, publish_layers
from .declaration_checks import codec_mistake, middleware_mistakes, option_mistakes
from .honoured import unhonoured
from .job_use import JobUse, is_finished
from .layers import layered
from .outbox_use import OutboxUse
from .placement import actual_place, placement_mistakes, run_elsewhere
from .pools import Pools
from .signature import Compiled, compile_call, returned
from .store_use import StoreUse, store_mistakes
from .table_homes import TableHomes
from .table_routes import route_publisher, route_subscriber, routes_of
from .transactions import TransactionUse, store_of
from .wrappers import publishing

__all__ = ["Builder"]


class Builder:
    """Builds an app once. `mistakes` were found before."""

    def __init__(self, app: AppDeclaration, mistakes: Sequence[StreamError] = ()) -> None:
        self._observation, self._components = app.observation, app.components
        self._settings, self._codec, self._middleware = app.settings, app.codec, app.middleware
        self._publish_middleware, self._inbox = app.publish_middleware, app.inbox
        self._connection, self._state_type = app.connection, app.state_type
        self._app = app
        self._publish_paths: dict[str, PublishPath] = {}
        self._offload = Offload(app.settings.threads, app.settings.processes)
        self._given = app.brokers
        self._errors: list[StreamError] = list(mistakes)
        self._warnings: list[str] = []
        self._brokers: dict[str, Broker] = {}
        self._publishers: list[Publisher[Any]] = []
        self._sync_publishers: list[SyncPublisher[Any]] = []
        self._internal: list[object] = []  # handlers of the framework itself
        self._schedules: list[Scheduled] = []
        self._places: dict[tuple[str, Hashable], tuple[str, Subscription]] = {}
        self._member = f"{socket.gethostname()}-{os.getpid()}-{os.urandom(3).hex()}"

    def build(self, declared: Sequence[Declaration], publishers: Sequence[Publisher[Any]]) -> Built:
        """Build the app. Raises one `ExceptionGroup` of `BuildError` and `ConfigError`."""
        self._brokers = make_brokers(self._settings, self._given, self._errors)
        used = components_among(self._middleware, self._publish_middleware, *(d.middleware for d in declared))
        parts = [self._app.outbox, *used, *components_among(self._components)]
        self._store = StoreUse(self._store_name(), self._brokers, declared, parts)
        self._tables = TableHomes(self._brokers, self._store.name, self._app.tables_in_store)
        self._outbox = OutboxUse(self._app, self._brokers, self._store)
        for mistake in misplaced(self._components, used):
            self.wrong("components", mistake)
        self._components = components_among(self._components)
        self._transactions = TransactionUse(self._brokers, self._components, self._connection)
        self._pools = Pools(self._brokers, self._store)
        self._check_app()
        connections = {
            name: self._connection if name in self._app.origins else self._unconfigured(declared)
            for name in self._brokers
        }
        destinations = self._outbox.destinations(self._app, declared)
        self._jobs = JobUse(
            self._components,
            self._settings.name,
            self._brokers,
            self._publish_paths,
            self._store,
            self._outbox,
            self._connection,
            self._tables.broker_of,
        )
        for mistake in self._outbox.mistakes():
            self.wrong("outbox", mistake)
        relays = self._outbox.relays()
        self._internal = [relay.handler for relay in relays]
        declared = self._tables.placed(declared, has_default="default" in self._app.origins)
        declared = [*map(self._store.placed, declared), *relays]
        for name in self._settings.subscribers:
            if name not in (names := [_handler_name(d) for d in declared]):
                self._errors.append(ConfigError(f"subscribers.{name}", f"no handler has this name{near(name, names)}"))
        for d in declared:  # also those that run in other processes
            for mistake in route_subscriber(self._brokers.get(str(d.broker)), d.source):
                self._wrong(d, mistake)
        self._shared_limits = shared_limits(
            declared,
            self._brokers,
            self._connection,
            app_name=self._settings.name,
            app_store=self._settings.store,
            warn=self._warnings.append,
        )
        enabled = self._chosen([d for d in declared if self._overrides(d).enabled])
        self._no_twins(enabled)
        configured = [_overridden(d, self._overrides(d)) for d in declared]
        for mistake in self._jobs.mistakes(configured):
            self.wrong("Jobs", mistake)
        self._warnings += self._jobs.warnings(configured)
        timed = any(_overridden(d, self._overrides(d)).timeout is not None for d in enabled)
        for name, broker in self._brokers.items():
            self._publish_paths[name] = PublishPath(
                destinations[name],
                codec=self._codec,
                middleware=publish_layers(self._publish_middleware, name),
                around=self._observation.around_publishes(BrokerFacts(broker=name, system=_system(broker))),
                connection=connections[name],
                inbox=self._inbox,
                caller_transaction=self._outbox.caller_transactions(name),
                timed=timed,
                jobs=None if self._jobs.keeper is None else self._jobs.keeper.sender,
                foreign_jobs=self._jobs.foreign_jobs.get(name),
            )
        subscribers = [built for declaration in enabled if (built := self._subscriber(declaration)) is not None]
        for name, broker in self._brokers.items():
            for mistake in broker.mistakes_of_all(subscriptions_at(name, subscribers)):
                self.wrong(f"broker {name!r}", mistake)
        components = self._check_components(enabled, subscribers)
        for publisher in publishers:
            given: object = publisher
            if isinstance(given, Publisher):
                self._bind(given, repr(given))
            else:
                self.wrong("publishers", f"{given!r} is not a Publisher")
        for publisher in self._publishers:  # now that all tables are known
            publisher.bind(self._publish_paths[self._tables.broker_of(publisher.broker, publisher.name)])
        self._follow_routes(subscribers)
        self._warnings += _unread(declared, subscribers, publishers, self._tables) if not self._errors else ()
        if self._errors:
            lines = "".join(f"\n  {number}. {located(error)}" for number, error in enumerate(self._errors, 1))
            raise ExceptionGroup(f"the app cannot be built:{lines}\n", self._errors)
        return Built(
            brokers=self._brokers,
            subscribers=subscribers,
            publishers=self._publishers,
            sync_publishers=self._sync_publishers,
            publish_paths=self._publish_paths,
            offload=self._offload,
            components=components,
            tables=self._tables,
            origins=self._app.origins,
            warnings=self._warnings,
            store=self._store.name,
            schedules=[self._schedule(d, d.source) for d in declared if isinstance(d.source, Schedule)],
            left_out=list(self._left_out(declared, enabled)),
        )

    def tables_in_doubt(self) -> frozenset[str]:
        """Return the tables that `build` has left on the default broker although the store may have them."""
        return frozenset(one.table for one in self._tables.in_doubt)

    def _store_name(self) -> str | None:
        """Return the setting `store`, if it is sound."""
        name = self._settings.store
        if name is None or self._has_failed(name):
            return None
        if mistakes := [ConfigError("store", mistake) for mistake in store_mistakes(name, self._brokers)]:
            self._errors += mistakes
            return None
        durable = [each for each, one in self._brokers.items() if not one.process_local]
        if durable and name not in durable:
            lost = "so its marks, delayed messages and outbox are lost when the process ends"
            self._warnings.append(f"the store {name!r} is in memory, {lost}: give it the URL of a database")
        return name

    def _unconfigured(self, declared: Sequence[Declaration]) -> Callable[[str], Connection]:
        """Warn that the default broker is memory, and return the connection for its publishes. An app that may use
        only its other brokers is warned at the first publish."""
        text = memory_warning(self._app.origins)
        if self._app.origins and all(d.broker != "default" for d in declared):
            return warning_once(self._connection, text)
        self._warnings.append(text)
        return self._connection

    def _follow_routes(self, subscribers: Sequence[BuiltSubscriber]) -> None:
        for name, broker in self._brokers.items():
            routes = routes_of(broker) or None
            for one in subscribers:
                if routes is not None and one.broker == name:
                    routes.note(one.subscription)
                    for mistake in routes.mistakes(one.subscription):
                        self._wrong(one.declaration, mistake)

    def _chosen(self, declared: list[Declaration]) -> list[Declaration]:
        """Return the subscribers that `Settings.only` names, or all."""
        wanted = self._settings.only
        if wanted is None:
            return declared
        names = [_handler_name(d) for d in declared]
        for name in wanted:
            if name not in names:
                self._errors.append(ConfigError("only", f"no handler has the name {name!r}{near(name, names)}"))
        relays = self._internal if self._store.name is not None else ()  # the code need not know of them
        return [d for d in declared if _handler_name(d) in wanted or d.handler in relays]

    def _left_out(self, declared: Sequence[Declaration], enabled: Sequence[Declaration]) -> Iterator[LeftOut]:
        """Yield the subscribers that do not run in this process. Their mistakes do not keep the others from running."""
        for one in declared:
            d = _overridden(one, self._overrides(one))
            if any(one is each for each in enabled) or option_mistakes(d) or d.broker not in self._brokers:
                continue
            if isinstance(d.source, Schedule):
                d = msgspec.structs.replace(d, source=self._schedule(d, d.source).name)
            # Groups are the same with and without transactions, which may belong to the store.
            subscription = self._subscription(msgspec.structs.replace(d, transactional=False, commit=None), None)
            unusable = "; ".join(self._brokers[d.broker].mistakes(subscription)) or None
            if not self._overrides(d).enabled:
                unusable = f"the configuration disables {_handler_name(d)}"
            yield LeftOut(d.broker, subscription, unusable)

    def _check_components(
        self, declared: Sequence[Declaration], subscribers: Sequence[BuiltSubscriber]
    ) -> list[Component]:
        """Find the components, also among the middleware, and let each of them check itself."""
        layers = [layer for d in declared for layer in (d.middleware if isinstance(d.middleware, Sequence) else ())]
        made = [*self._store.added, *self._transactions.orms, *([self._pools] if self._pools.borrowers else [])]
        made += [*self._outbox.components(), *([self._jobs.keeper] if self._jobs.keeper else [])]
        components = components_among(self._components, self._middleware, self._publish_middleware, layers, made)
        users = [(one.using, [*one.using.middleware, *one.compiled.components]) for one in subscribers]
        for name, mistake in component_mistakes(components, users, self._publish_middleware, self._brokers):
            self.wrong(name, mistake)
        return [*components, Scheduler(self._schedules)] if self._schedules else components

    def wrong(self, where: str, message: str, location: str = "") -> None:
        """Note a mistake, to be raised with the others. `location`: file and line."""
        self._errors.append(BuildError(where, message, location))

    def _check_app(self) -> None:
        if (mistake := codec_mistake(self._codec)) is not None:
            self.wrong("codec", mistake)
            self._codec = JsonCodec()
        for where, layers in (("middleware", self._middleware), ("publish_middleware", self._publish_middleware)):
            mistakes = list(middleware_mistakes(layers))
            for mistake in mistakes:
                self.wrong(where, mistake)
            if mistakes and where == "publish_middleware":
                self._publish_middleware = ()
            elif mistakes:
                self._middleware = ()

    # -- one subscriber

    def _overrides(self, d: Declaration) -> SubscriberSettings:
        return self._settings.subscribers.get(_handler_name(d), SubscriberSettings())

    def _subscriber(self, declared: Declaration) -> BuiltSubscriber | None:
        before = len(self._errors)
        d = self._scheduled(self._options(declared))
        sound = len(self._errors) == before
        broker = self._broker_of(d)
        if broker is None or not sound:
            self._signature_only(d)
            return None
        own = broker.capabilities_of(self._subscription(d, None))
        if d.transactional is True and not isinstance(declared.transactional, str) and self._store.runs(d, own):
            d = self._store.in_transaction(d, self._middleware_of(d))
        d = self._transactions.resolved(d)
        limits = LimitUse(d, broker.capabilities_of(self._subscription(d, None)), self._brokers, self._store.name)
        d = msgspec.structs.replace(d, workers=limits.useful_workers(d.workers))
        limiter = limits.limiter(self._connection, self._shared_limits)
        subscription = self._subscription(d, limiter)
        self._check_queue(d, subscription, broker.queue_of(subscription))
        capabilities = broker.capabilities_of(subscription)
        if d.transactional is True and isinstance(declared.transactional, str) and not capabilities.transactions:
            # This source has no transactions that also settle, but its broker has some for the handler's writes.
            d = msgspec.structs.replace(d, transactional=d.broker)
            subscription = self._subscription(d, limiter)
        for mistake in (
            *unhonoured(d, capabilities, broker),
            *limits.mistakes(),
            *self._transactions.store_mistakes(d),
            *broker.mistakes(subscription),
        ):
            self._wrong(d, mistake)

        def decoder(annotation: object) -> Callable[[Any], Any] | None:
            own = broker.decoder(subscription, annotation)
            return JsonCodec().decoder(annotation) if own is None and is_finished(annotation) else own

        compiled = self._compile(d, decoder)
        for mistake in self._jobs.subscriber_mistakes(d, compiled) if compiled else ():
            self._wrong(d, mistake)
        for mistake in self._transactions.parameter_mistakes(d, compiled) if compiled else ():
            self._wrong(d, mistake)
        if compiled is None or len(self._errors) > before:
            return None
        if d.max_age is not None and isinstance(d.source, QueueTable) and d.source.due:
            self._warnings.append(
                f"{d.where}: max_age= counts from the column {d.source.created!r}, not from {d.source.due!r}, which "
                "retries change, so a row can expire before it is due, unless it has delay= in a column for headers="
            )
        built = self._assemble(d, subscription, capabilities, compiled, limiter)
        journal = isinstance(subscription.source, StoreBackedSource) and subscription.source.store == self._store.name
        supplied = {
            "transaction": d.marked,
            "schedule": d.schedule is not None and d.publishes_on not in (None, d.broker),
            "table": d.schedule is None and d.publishes_on is not None,
            "journal": journal,
        }
        if self._store.name is not None:
            built.from_store = (*(what for what, holds in supplied.items() if holds), *limits.from_store())
        return built

    def _scheduled(self, d: Declaration) -> Declaration:
        """Return the declaration of periodic work with the name of its queue. Others are returned as they are."""
        if not isinstance(d.source, Schedule):
            return d
        for mistake in d.source.mistakes():
            self._wrong(d, mistake)
        broker = self._brokers.get(d.broker)
        if broker is not None and not broker.offers(ScheduleStore):
            stores = [each for each, one in self._brokers.items() if one.offers(ScheduleStore)]
            here = f" (here: {', '.join(stores)})" if stores else ""
            self._wrong(d, f"broker {d.broker!r} stores no schedules: name one that does with broker={here}{SET_STORE}")
        self._schedules.append(scheduled := self._schedule(d, d.source))
        # Firings are JSON, whatever codec the app has.
        return msgspec.structs.replace(d, source=scheduled.name, schedule=d.source.name, codec=JsonCodec())

    def _schedule(self, d: Declaration, schedule: Schedule) -> Scheduled:
        group = self._overrides(d).group or d.group or self._settings.name
        return Scheduled(f"schedule.{group}.{schedule.identity or _handler_name(d)}", d.broker, schedule, d.handler)

    def _wrong(self, d: Declaration, message: str) -> None:
        self._errors.append(BuildError(d.where, message, location_of(d.handler)))

    def _options(self, declared: Declaration) -> Declaration:
        """Return the declaration with the configured overrides. Reports mistakes of the configuration as such."""
        d = _overridden(declared, self._overrides(declared))
        if d.transactional == d.broker:  # its own broker's transaction also settles the message
            d = msgspec.structs.replace(d, transactional=True)
        own = option_mistakes(declared)
        for option, message in option_mistakes(d):
            if d is declared or (option, message) in own:
                self._wrong(d, f"{option}: {message}")
            else:
                self._errors.append(ConfigError(f"subscribers.{_handler_name(d)}.{option}", message))
        return d

    def _broker_of(self, d: Declaration) -> Broker | None:
        broker = self._brokers.get(d.broker) if isinstance(d.broker, str) else None
        if broker is None and isinstance(d.broker, str):
            self._no_broker(d.where, d.broker)
        return broker

    def _no_broker(self, where: str, name: str) -> None:
        """Report an unknown broker, unless the reason why it could not be created was reported already."""
        if not self._has_failed(name):
            self.wrong(where, f"{no_broker(name)}{near(name, self._brokers)}")

    def _has_failed(self, broker: str) -> bool:
        paths = (f"brokers.{broker}.", f"brokers.{broker}:")
        return any(isinstance(e, ConfigError) and f"{e.path}:".startswith(paths) for e in self._errors)

    def _signature_only(self, d: Declaration) -> None:
        """Check the parameters too, although something else is wrong already."""
        self._compile(d, lambda annotation: lambda body: body)

    def _subscription(self, d: Declaration, limiter: Limiter | None) -> Subscription:
        dead_letter = f"{d.name}.dead" if d.dead_letter == DEFAULT_DEAD_LETTER else d.dead_letter
        source = d.source
        if isinstance(source, StoreBackedSource):
            source = source.for_app(self._brokers, self._connection, d.broker, self._store.name)
        return Subscription(
            d.name,
            d.group if d.group is not None else self._settings.name,
            source=None if isinstance(source, str) else source,
            workers=d.workers,
            ordered_by=d.ordered_by,
            attempts=d.attempts,
            dead_letter=dead_letter,
            prefetch=d.prefetch
            or max(1000, 2 * d.workers * (d.batch.size if d.batch else d.commit.count if d.commit else 1)),
            max_bytes=d.max_bytes,
            batch=self._transactions.batch_of(d),
            timeout=d.timeout,
            transactional=d.transactional is True,
            begins_apart=d.transactional is True and bool(d.commit or self._transactions.orm_of(d)),
            member=self._member,
            retries_hold_key=d.retries_hold_key,
            permits=limiter if limiter is not None and (limiter.total is not None or limiter.by_key) else None,
        )

    def _check_queue(self, d: Declaration, subscription: Subscription, place: Hashable) -> None:
        """Refuse two groups that read from one queue. They would share its messages, although each should get all of
        them."""
        where, other = self._places.setdefault((d.broker, place), (d.where, subscription))
        if (other.name, other.group) != (subscription.name, subscription.group):
            self._wrong(
                d,
                f"{where} of group {other.group!r} takes from the same queue as this one of group "
                f"{subscription.group!r}; each message would reach one of them by chance: give each a queue of its own",
            )

    def _compile(self, d: Declaration, decoder: Callable[[Any], Callable[[Any], Any] | None]) -> Compiled | None:
        codec = d.codec or self._codec
        if codec_mistake(codec) is not None:
            codec = JsonCodec()
        place = place_of(d.handler, d.run_in)
        for mistake in placement_mistakes(d, codec, self._settings):
            self._wrong(d, mistake)
        compile_for = partial(
            compile_call,
            d.handler,
            codec,
            d.where,
            batch=d.batch is not None,
            decoder=decoder,
            components=self._components,
            attempts=d.attempts,
            needs_body=d.schedule is None,
            transactional=bool(d.transactional),
            dependencies=d.dependencies,
            answers=d.replies_to is not None or self._carries_replies(d.broker),
        )
        try:
            compiled = compile_for(place=place)
            if actual_place(d) != place:  # a test still shows what a process would refuse
                compiled = compile_for(place=actual_place(d))
        except ExceptionGroup as errors:
            for error in errors.exceptions:
                assert isinstance(error, BuildError)
                error.location = location_of(d.handler)
                self._errors.append(error)
            return None
        self._warnings += [f"{d.where} ({location_of(d.handler)}): {text}" for text in compiled.warnings]
        if compiled.uses_unit and not d.transactional:
            self._wrong(d, "it takes the delivery's transaction, which needs transactional=True")
        for mistake in self._pools.lend(d, compiled):
            self._wrong(d, mistake)
        self._check_states(d, compiled)
        for parameter, (target, _) in compiled.publishers.items():
            publisher = self._publisher(target, d)
            self._bind(publisher, f"{d.where}, parameter {parameter!r}")
            blocking = parameter in compiled.blocking
            compiled.bind(parameter, self._blocking(publisher) if blocking else publisher)
        return compiled

    def _publisher(self, target: str | QueueTable | PublishTarget, d: Declaration) -> Publisher[Any]:
        """Return a publisher for this app: to a name on the subscriber's broker, or like the given one."""
        broker, name = self._tables.place_of(d, target)
        table = target if isinstance(target, QueueTable) else getattr(target, "table", None)
        return Publisher(table or name, broker=broker)

    def _blocking(self, publisher: Publisher[Any]) -> SyncPublisher[Any]:
        self._sync_publishers.append(SyncPublisher(publisher))
        return self._sync_publishers[-1]

    def _carries_replies(self, name: str) -> bool:
        return name in self._brokers and self._brokers[name].capabilities.replies

    def _check_states(self, d: Declaration, compiled: Compiled) -> None:
        for parameter, kind in compiled.states.items():
            if parameter in compiled.pools and not (self._state_type is Any or may_yield(self._state_type, kind)):
                self._wrong(d, f"parameter {parameter!r}: memory has no pool: use TestApp(app, state={{Pool: a fake}})")
            elif self._state_type is None:
                self._wrong(
                    d, f"parameter {parameter!r} takes {_type_name(kind)} from the lifespan, and the app has none"
                )
            elif self._state_type is not Any and not may_yield(self._state_type, kind):
                self._wrong(
                    d, f"parameter {parameter!r} takes {_type_name(kind)}, and the lifespan yields {self._state_type!r}"
                )

    def _bind(self, publisher: Publisher[Any], where: str) -> None:
        if publisher.broker not in self._brokers:
            self._no_broker(where, publisher.broker)
            return
        if publisher.table is not None:
            self._tables.add(publisher.broker, publisher.table)
        name = self._tables.broker_of(publisher.broker, publisher.name)
        broker = self._brokers[name]
        if publisher.requests and not broker.capabilities.replies:
            self.wrong(
                where, f"requests=True: broker {name!r} ({broker.describe()}) has no replies; use another for it"
            )
        for mistake in route_publisher(broker, publisher.table) if publisher.table else ():
            self.wrong(where, mistake)
        self._publishers.append(publisher)

    def _middleware_of(self, d: Declaration) -> Sequence[Middleware]:
        """Return the declared middleware of a subscriber. That of the app is for the user's handlers only."""
        if d.handler in self._internal:
            return d.middleware
        return each_inbox_once((*([d.inbox] if d.inbox else []), *self._middleware, *d.middleware))

    def _user(self, d: Declaration, subscription: Subscription, capabilities: Capabilities) -> UsingSubscriber:
        """Return a subscriber as components see it."""
        return UsingSubscriber(
            where=d.where,
            broker=d.broker,
            subscription=subscription,
            capabilities=capabilities,
            store=store_of(d),
            app=self._settings.name,
            middleware=tuple(self._middleware_of(d)),
            marked=d.marked,
        )

    def _assemble(
        self,
        d: Declaration,
        subscription: Subscription,
        capabilities: Capabilities,
        compiled: Compiled,
        limiter: Limiter | None,
    ) -> BuiltSubscriber:
        run_elsewhere(self._offload, d, d.codec or self._codec, compiled, self._transactions.orm_of(d) is not None)
        call: Call = compiled.call
        if d.publishes is not None:
            if (mistake := encoding_mistake(self._codec, returned(d.handler))) is not None:
                self._wrong(d, f"publishes={d.publishes!r}: what the handler returns cannot be published: {mistake}")
            if not compiled.returns_value:
                self._warnings.append(
                    f"{d.where} ({location_of(d.handler)}) has publishes={d.publishes!r}, but by its annotation it "
                    "returns nothing to publish: return the payload and annotate its type, or remove publishes="
                )
            publisher = self._publisher(d.publishes, d)
            self._bind(publisher, f"{d.where}, publishes={d.publishes!r}")
            call = publishing(call, publisher)
        if d.batch is None:
            patterns = self._brokers[d.broker].reply_patterns if d.replies_to is None else tuple(d.replies_to)
            answer = answering(self._publish_paths[d.broker].reply, patterns, d.where)
            call = replying(call, answer) if compiled.returns_value else call
            compiled.names["_answer"] = answer  # used if the handler returns nothing
        using = self._user(d, subscription, capabilities)
        system, path = _system(self._brokers[d.broker]), self._publish_paths[d.broker]
        keeper = self._jobs.keeper_of(d, compiled)
        make_plan, durations = layered(
            d, using, call, compiled, limiter, self._app, self._transactions, path, system, keeper
        )
        return BuiltSubscriber(
            declaration=d,
            broker=d.broker,
            subscription=subscription,
            capabilities=capabilities,
            compiled=compiled,
            make_plan=make_plan,
            using=using,
            tables=self._tables,
            durations=durations,
            internal=d.handler in self._internal,
        )

    def _no_twins(self, declared: Sequence[Declaration]) -> None:
        seen: dict[tuple[object, ...], Declaration] = {}
        for one in declared:
            d = _overridden(one, self._overrides(one))
            group = d.group if d.group is not None else self._settings.name
            name = f"schedule.{d.source.identity or _handler_name(d)}" if isinstance(d.source, Schedule) else d.name
            key = (d.broker, name, group)
            if d.name and key in seen:
                own = "queue" if isinstance(d.source, NamesQueue) else "group="
                self._wrong(
                    d,
                    f"{seen[key].where} subscribes to the same name in the same group {group!r}; each "
                    f"message would reach one of them by chance: give one a {own} of its own",
                )
            seen.setdefault(key, d)


def _unread(
    declared: Sequence[Declaration],
    subscribers: Sequence[BuiltSubscriber],
    publishers: Sequence[Publisher[Any]],
    tables: TableHomes,
) -> Iterator[str]:
    """Yield a warning for each publisher whose name the app reads only on another broker. A handler that passes its own
    name on is a bridge. Also warn where another app may still expect the messages of a table's handler in the store."""
    found = [(repr(one), tables.broker_of(one.broker, one.name), one.name) for one in publishers]
    for one in subscribers:
        d = one.declaration
        targets = [*(target for target, _ in one.compiled.publishers.values()), *filter(None, [d.publishes])]
        found += [(d.where, *place) for place in map(one.place_of, targets) if place[1] != d.name]
        for name in dict.fromkeys(target for target in targets if tables.has_left_store(d, target)):
            if not any(other.name == name for other in declared):
                yield (
                    f"{d.where} publishes to {name!r} on the default broker, and no longer on {d.broker!r}. If another "
                    f"app reads it in that database, write Publisher({name!r}, broker={d.broker!r}); otherwise "
                    f"Publisher({name!r}) ends this warning"
                )
    for where, broker, name in dict.fromkeys(found):
        if (read := [d.broker for d in declared if d.name == name]) and broker not in read:
            yield (
                f"{where} publishes to {name!r} on broker {broker!r}, but the app subscribes to it only on "
                f"{read[0]!r}, so the messages may collect unread: write Publisher({name!r}, broker={read[0]!r})"
            )


def _system(broker: Broker) -> str:
    return broker.describe().partition(":")[0]


def _handler_name(d: Declaration) -> str:
    return name_of(d.handler).rpartition(".")[2]


def _overridden(d: Declaration, settings: SubscriberSettings) -> Declaration:
    changes = {
        name: value
        for name in ("workers", "prefetch", "timeout", "attempts", "group", "transactional")
        if (value := getattr(settings, name)) is not None
    }
    return msgspec.structs.replace(d, **changes) if changes else d


def _type_name(kind: Any) -> str:
    return getattr(kind, "__name__", repr(kind))
