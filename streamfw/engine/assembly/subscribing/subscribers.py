"""Builds each subscriber: decides its transaction and its limits, checks it against its broker, and wraps its call."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec

from streamfw.broker import Broker, Capabilities, Subscription
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.codec import JsonCodec
from streamfw.component import UsingSubscriber
from streamfw.contracts.store_backed import StoreBackedSource
from streamfw.engine.assembly.built import BuiltSubscriber, BuiltTemplate, LeftOut
from streamfw.engine.assembly.calls.body_decoding import DecoderOfSource
from streamfw.engine.assembly.calls.switching import Switching, TypeReader
from streamfw.engine.assembly.checks.capabilities import capability_warnings, unhonoured
from streamfw.engine.assembly.checks.declaration_checks import option_mistakes
from streamfw.engine.assembly.checks.handler_warnings import handler_warnings
from streamfw.engine.assembly.checks.sources import wildcard_warnings, with_source_advice, with_wildcard_advice
from streamfw.engine.assembly.checks.switch_checks import check_switch
from streamfw.engine.assembly.compiled import Compiled, Handler
from streamfw.engine.assembly.findings import Findings
from streamfw.engine.assembly.resources.brokers import system_of
from streamfw.engine.assembly.resources.components import each_inbox_once
from streamfw.engine.assembly.resources.job_use import is_finished
from streamfw.engine.assembly.resources.services import Services
from streamfw.engine.assembly.selection import Selection, short_name
from streamfw.engine.assembly.transaction_plan import TransactionPlan, plan_transaction, requested_database
from streamfw.features.limits.crew import Crew
from streamfw.features.limits.keepers import LimitUse, shared_limits
from streamfw.features.limits.limiter import Limiter
from streamfw.features.scheduling.schedule import Schedule
from streamfw.features.scheduling.scheduler import Scheduled
from streamfw.observe.logs import SubscriberLog
from streamfw.observe.promises import standing_of
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.middleware import Call, Middleware
from streamfw.vocabulary.template import Template

from .arrivals import watches_of
from .broadcast_use import applicable, for_broadcast
from .handlers import HandlerCompiler
from .layers import layered
from .letter_handlers import batch_mistakes, inheriting, letter_handler_of, letter_warnings
from .schedule_use import as_subscriber, schedule_mistakes, scheduled
from .subscriptions import SubscriptionDraft
from .template_use import model_mistakes, sample_of, with_values


class _Resolved(NamedTuple):
    """A subscriber whose transaction and limits are decided. `capabilities` are those of its source."""

    declaration: Declaration
    subscription: Subscription
    capabilities: Capabilities
    transaction: TransactionPlan
    limits: LimitUse
    limiter: Limiter | None


class _Calls(NamedTuple):
    """The innermost call of each handler of a subscriber. `read_type` is that of a switch."""

    calls: Sequence[Call]
    read_type: TypeReader | None


class SubscriberBuilder:
    """Builds the subscribers of one app. `schedules` collects the schedule of each periodic handler that it builds."""

    def __init__(self, services: Services, selection: Selection, handlers: HandlerCompiler, findings: Findings) -> None:
        self._services = services
        self._selection = selection
        self._handlers = handlers
        self._findings = findings
        self._shared_limits = shared_limits(
            services.declared,
            services.brokers,
            services.app.connection,
            app_name=services.app.settings.name,
            app_store=services.app.settings.store,
            warn=findings.warn,
        )
        self._first_readers: dict[tuple[str, Hashable], tuple[str, Subscription]] = {}  # by broker and queue
        self.schedules: list[Scheduled] = []
        self._of_models: dict[int, tuple[_Calls, Crew]] = {}  # by `id`

    def build(self, declared: Declaration) -> Iterator[BuiltSubscriber]:
        """Yield the subscriber, and then the one for its ``on_dead_letter=``. One with mistakes is left out."""
        built = self._build(declared)
        if built is None:
            return
        yield built
        d = letter_handler_of(built.declaration, built.subscription.group, built.transaction.database)
        if d is not None:
            d = inheriting(d, built, self._services.brokers, self._services.store, self._findings)
        if d is not None and (for_letters := self._build(d, built)) is not None:
            self._findings.wrong_subscriber(d, *batch_mistakes(built, for_letters))
            yield for_letters

    def _build(self, declared: Declaration, letters_of: BuiltSubscriber | None = None) -> BuiltSubscriber | None:
        """Return the subscriber, ready to be opened. If it has mistakes, report all of them and return None."""
        services = self._services
        findings = self._findings
        errors_before = len(findings.errors)
        d = self._selection.checked(declared)
        requested = requested_database(d, self._selection.transactional(d))
        if d.switch is not None:
            check_switch(d, d.switch, requested is not None, findings)
        if isinstance(d.source, Schedule):
            findings.wrong_subscriber(d, *schedule_mistakes(d.source, d.broker, services.brokers))
            findings.warn(*(f"{d.where}: {text}" for text in d.source.warnings()))
            self.schedules.append(self.schedule_of(d, d.source))
            d = as_subscriber(d, d.source, self.schedules[-1].name)
        broker = self._broker_of(d)
        if broker is None or len(findings.errors) > errors_before:
            self._handlers.check_signature(d, requested)
            return None
        d, broker = for_broadcast(d, requested is not None, broker, findings)
        resolved = self._resolve(d, broker)
        d = resolved.declaration
        transaction = resolved.transaction
        checked = sample_of(resolved.subscription) if d.template else resolved.subscription
        findings.wrong_subscriber(
            d,
            *unhonoured(d, transaction, resolved.capabilities, broker),
            *resolved.limits.mistakes(),
            *services.transactions.store_mistakes(d, transaction),
            *with_wildcard_advice(d, broker, with_source_advice(d.source, broker.mistakes(checked))),
        )
        decoder = partial(_decoder_of_source, broker, resolved.subscription)
        read_type = self._handlers.type_reader_of(d, decoder)
        handlers = list(self._compile(d, transaction, decoder))
        if len(findings.errors) > errors_before:
            return None
        findings.warn(*_warnings(d, transaction), *letter_warnings(d))
        findings.warn(*(text for one in handlers for text in handler_warnings(*one, transaction)))
        for warning in capability_warnings(broker, resolved.capabilities):
            if warning not in findings.warnings:  # once for all subscribers of the broker
                findings.warn(warning)
        if d.handler not in services.relays and d.letters_of is None:
            findings.warn(*wildcard_warnings(d, broker))
        calls = _Calls([self._handlers.call_of(*one, transaction.database) for one in handlers], read_type)
        built = self._assemble(resolved, handlers, calls, letters_of)
        if d.template is not None:
            findings.wrong_subscriber(d, *model_mistakes(built, d.template, services))
            self._of_models[id(built)] = calls, Crew(d.workers)
        return built

    def template_of(self, d: Declaration, template: Template, models: list[BuiltSubscriber]) -> BuiltTemplate:
        """Return a template with the `models` that `build` has made of it."""
        return BuiltTemplate(
            declaration=d,
            template=template,
            models=models,
            fill=partial(self._fill, models),
            describe=lambda values: self.left_out(with_values(d, values)),
        )

    def _fill(self, models: Sequence[BuiltSubscriber], values: Mapping[str, str]) -> list[BuiltSubscriber]:
        d = with_values(models[0].declaration, values)
        first = self._like(models[0], d, values)
        if (named := letter_handler_of(d, first.subscription.group)) is None:
            return [first]
        for_letters = msgspec.structs.replace(
            models[1].declaration, source=named.source, group=named.group, dead_letter=named.dead_letter, letters_of=d
        )
        return [first, self._like(models[1], for_letters, values, first)]

    def _like(
        self,
        model: BuiltSubscriber,
        d: Declaration,
        values: Mapping[str, str],
        letters_of: BuiltSubscriber | None = None,
    ) -> BuiltSubscriber:
        """Return a subscriber that differs from its model only in the names of `d`."""
        services = self._services
        calls, crew = self._of_models[id(model)]
        limits = LimitUse(d, model.capabilities, services.brokers, services.store.name)
        limiter = limits.limiter(services.app.connection, self._shared_limits) or Limiter(())
        limiter.join(crew)
        draft = SubscriptionDraft(d, services, model.transaction)
        draft.set_limits(d, limiter)

        handlers = [Handler(case, one.compiled) for case, one in zip(d.per_handler(), model.handlers, strict=True)]
        resolved = _Resolved(d, draft.subscription, model.capabilities, model.transaction, limits, limiter)
        built = self._assemble(resolved, handlers, calls, letters_of, model)
        built.values = values
        built.paused_here = model.paused_here
        if built.switching is not None and model.switching is not None:
            built.switching.counts = model.switching.counts
        return built

    def left_out(self, declared: Declaration) -> Iterator[LeftOut]:
        """Describe a subscriber that does not run in this process, and its letter handler, unless options are wrong.

        Nothing is reported, because the mistakes of such a subscriber must not keep the others from running.
        """
        d = self._selection.configured(declared)
        if option_mistakes(d, self._selection.transactional(d)) or d.broker not in self._services.brokers:
            return
        if isinstance(d.source, Schedule):
            d = msgspec.structs.replace(d, source=self.schedule_of(d, d.source).name)
        # Only the group matters here, and a transaction does not change the group. So the transaction is left out: the
        # broker might refuse it, although the app's store would supply it.
        subscription = SubscriptionDraft(d, self._services).subscription
        unusable = "; ".join(self._services.brokers[d.broker].mistakes(subscription)) or None
        if not self._selection.is_enabled(d.letters_of or d):
            unusable = f"the configuration disables {short_name(d.letters_of or d)}"
        yield LeftOut(d.broker, subscription, unusable)
        if (for_letters := letter_handler_of(d, subscription.group)) is not None:
            yield from self.left_out(for_letters)

    def schedule_of(self, d: Declaration, schedule: Schedule) -> Scheduled:
        """Return a handler's schedule together with the name of its queue, which depends on the configured group."""
        return scheduled(d, schedule, self._selection.group_of(d))

    def _broker_of(self, d: Declaration) -> Broker | None:
        name: object = d.broker
        if not isinstance(name, str):  # The check of the options reports that mistake.
            return None
        if name not in self._services.brokers:
            self._findings.unknown_broker(d.where, name, self._services.brokers)
        return self._services.brokers.get(name)

    def _resolve(self, d: Declaration, broker: Broker) -> _Resolved:
        """Plan the transaction, and decide how the limits are enforced."""
        services = self._services
        setting = self._selection.transactional(d)
        draft = SubscriptionDraft(d, services)
        subscription = draft.subscription
        subscription.transactional = requested_database(d, setting) == d.broker  # capabilities may depend on that
        transaction = plan_transaction(
            d,
            setting,
            broker.capabilities_of(subscription),
            services.brokers,
            services.store.name,
            self._middleware_of(d),
            partial(services.transactions.orm_of, d),
        )
        draft.set_transaction(d, transaction)

        limits = LimitUse(d, broker.capabilities_of(subscription), services.brokers, services.store.name)
        d = msgspec.structs.replace(d, workers=limits.useful_workers(d.workers))
        limiter = limits.limiter(services.app.connection, self._shared_limits)
        draft.set_limits(d, limiter)

        self._check_queue(d, subscription, broker.queue_of(subscription))
        return _Resolved(d, subscription, broker.capabilities_of(subscription), transaction, limits, limiter)

    def _check_queue(self, d: Declaration, subscription: Subscription, queue: Hashable) -> None:
        """Refuse two groups that read from one queue. They would share its messages, although each should get all."""
        where, other = self._first_readers.setdefault((d.broker, queue), (d.where, subscription))
        if (other.name, other.group) != (subscription.name, subscription.group):
            self._findings.wrong_subscriber(
                d,
                f"{where} of group {other.group!r} takes from the same queue as this one of group "
                f"{subscription.group!r}; each message would reach one of them by chance: give each a queue of its own",
            )

    def _middleware_of(self, d: Declaration, requires_inbox: bool = False) -> Sequence[Middleware]:
        """Return the middleware of a subscriber, the outermost first. The outbox's relays do not get the app's,
        and a letter handler has inherited it."""
        if d.handler in self._services.relays or d.letters_of is not None:
            return d.middleware
        middleware = each_inbox_once((*applicable(d, self._services.app.middleware), *d.middleware))
        return self._services.store.with_inbox(middleware) if requires_inbox else middleware

    def _compile(self, subscriber: Declaration, plan: TransactionPlan, decoder: DecoderOfSource) -> Iterator[Handler]:
        """Yield the handlers whose signatures can be used, and report the mistakes of all."""
        for d in subscriber.per_handler():
            if (compiled := self._handlers.compile(d, plan.database, decoder)) is not None:
                self._findings.wrong_subscriber(d, *self._services.jobs.subscriber_mistakes(d, plan, compiled))
                self._findings.wrong_subscriber(d, *self._services.transactions.parameter_mistakes(d, plan, compiled))
                yield Handler(d, compiled)

    def _assemble(
        self,
        resolved: _Resolved,
        handlers: Sequence[Handler],
        inner: _Calls,
        letters_of: BuiltSubscriber | None,
        model: BuiltSubscriber | None = None,
    ) -> BuiltSubscriber:
        d = resolved.declaration
        services = self._services
        transaction = resolved.transaction
        calls, read_type = inner
        if d.switch is None or read_type is None:
            switching = None
            call = calls[0]
            compiled = handlers[0].compiled
        else:
            switching = Switching(d.switch, calls, read_type, SubscriberLog(d.where, resolved.subscription))
            call = switching.call
            compiled = _compiled_switch(switching, handlers)
        using = UsingSubscriber(
            where=d.where,
            broker=d.broker,
            subscription=resolved.subscription,
            capabilities=resolved.capabilities,
            store=transaction.database,
            app=services.app.given_name or services.app.settings.name,
            middleware=tuple(self._middleware_of(d, transaction.requires_inbox)),
            marked=transaction.requires_inbox,
        )
        make_plan, durations = layered(
            d,
            transaction,
            using,
            call,
            compiled,
            handlers,
            resolved.limiter,
            services.app,
            services.transactions,
            services.paths[d.broker],
            system_of(services.brokers[d.broker]),
            None if d.letters_of or d.template else services.jobs.keeper_of(d, transaction, compiled),
            _stores_attempts(services.brokers[d.broker], resolved.subscription),
            watches_of(d, services.declared, self._selection),
            letters_of,
            model,
        )
        return BuiltSubscriber(
            declaration=d,
            broker=d.broker,
            subscription=resolved.subscription,
            capabilities=resolved.capabilities,
            transaction=transaction,
            compiled=compiled,
            handlers=handlers,
            switching=switching,
            make_plan=make_plan,
            using=using,
            tables=services.tables,
            durations=durations,
            from_store=tuple(_supplied_by(services.store.name, resolved)),
            internal=d.handler in services.relays,
            letters_of=letters_of,
            model=model,
        )


def _compiled_switch(switching: Switching, cases: Sequence[Handler]) -> Compiled:
    components = {id(component): component for case in cases for component in case.compiled.components}
    borrows = {broker for case in cases for broker in case.compiled.borrows}
    return Compiled(call=switching.call, names={}, body=None, components=list(components.values()), borrows=borrows)


def _stores_attempts(broker: Broker, subscription: Subscription) -> bool:
    standing = standing_of(broker, subscription)
    return standing.unknown is None and "count lasts" not in standing.exceptions


def _decoder_of_source(broker: Broker, subscription: Subscription, annotation: object) -> Callable[[Any], Any] | None:
    """Return the decoder that replaces the codec's, or None. The message that ends a set of jobs is always JSON."""
    own = broker.decoder(subscription, annotation)
    if own is None and is_finished(annotation):
        return JsonCodec().decoder(annotation)
    return own


def _warnings(d: Declaration, transaction: TransactionPlan) -> Iterator[str]:
    if transaction.warning is not None:
        yield transaction.warning
    if d.max_age is not None and isinstance(d.source, QueueTable) and d.source.due:
        yield (
            f"{d.where}: max_age= counts from the column {d.source.created!r}, not from {d.source.due!r}, which "
            "retries change, so a row can expire before it is due, unless it has delay= in a column for headers="
        )


def _supplied_by(store: str | None, resolved: _Resolved) -> Iterator[str]:
    """Yield what the app's store supplies for a subscriber; see `BuiltSubscriber.from_store`."""
    if store is None:
        return
    d = resolved.declaration
    source = resolved.subscription.source
    if resolved.transaction.requires_inbox and resolved.transaction.database == store:
        yield "transaction"
    if d.schedule is not None and d.publishes_on not in (None, d.broker):
        yield "schedule"
    if d.schedule is None and d.publishes_on is not None:
        yield "table"
    if isinstance(source, StoreBackedSource) and source.store == store:
        yield source.state_name
    yield from resolved.limits.from_store()
