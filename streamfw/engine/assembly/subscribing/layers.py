"""Wraps the call of a handler in its layers, from middleware to limits, and makes the plan of its pump."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import cast

from streamfw.broker import Delivery, Source
from streamfw.component import UsingSubscriber
from streamfw.engine.assembly.built import AppDeclaration, BuiltSubscriber
from streamfw.engine.assembly.calls.wrappers import in_a_task, putting_aside
from streamfw.engine.assembly.compiled import Compiled, Handler
from streamfw.engine.assembly.placement import actual_place
from streamfw.engine.assembly.resources.components import handler_layers, telling
from streamfw.engine.assembly.resources.transactions import TransactionUse
from streamfw.engine.assembly.transaction_plan import TransactionPlan
from streamfw.engine.publishing.path import PublishPath
from streamfw.engine.runtime.calling.repeats import undoing_failed_calls
from streamfw.engine.runtime.calling.second_look import looking, refusable
from streamfw.engine.runtime.state.plan import Plan, Sharing, Watch
from streamfw.engine.runtime.state.streak import Streak
from streamfw.engine.runtime.working.originals import always_restoring
from streamfw.features.limits.limiter import Limiter, by_key, limited
from streamfw.inbox import Inbox
from streamfw.inbox.after_verdict import with_steps_after_verdict
from streamfw.jobs.keeper import Keeper
from streamfw.jobs.recorder import JobRecorder
from streamfw.message import Message
from streamfw.observe.logs import SubscriberLog
from streamfw.observe.metrics import Histogram
from streamfw.observe.tracing import SubscriberFacts
from streamfw.outbox.relay import Relay
from streamfw.outbox.tracked import Tracked
from streamfw.outcome import Ack, Outcome, Release
from streamfw.outcome.asking import noting_batch, repeating_undone
from streamfw.outcome.policy import Policy
from streamfw.vocabulary.declaration import Batch, Declaration
from streamfw.vocabulary.dropped_outcomes import is_ours
from streamfw.vocabulary.middleware import Call, Middleware, compose, compose_batch

from .letter_handlers import skipping_committed


def layered(
    d: Declaration,
    transaction: TransactionPlan,
    using: UsingSubscriber,
    call: Call,
    compiled: Compiled,
    handlers: Sequence[Handler],
    limiter: Limiter | None,
    app: AppDeclaration,
    transactions: TransactionUse,
    path: PublishPath,
    system: str,
    keeper: Keeper | None,
    stores_attempts: bool,
    watches: list[Watch],
    letters_of: BuiltSubscriber | None,
    model: BuiltSubscriber | None,
) -> tuple[Callable[[Callable[[], Source]], Plan], Histogram | None]:
    """Return the function that makes the plan for a source, and the durations of the handler if they are measured.

    The subscription of a template shares the compiled handlers, the durations and the names of spans with its `model`.
    """
    subscription = using.subscription
    is_transactional = transaction.database is not None
    log = SubscriberLog(d.where, subscription)
    # A relay reports its own failures, and the subscribers decide what expiry means.
    is_relay = any(isinstance(layer, Relay) for layer in d.middleware)
    tell = telling(log.failed, using.middleware)
    streak = Streak(log, d.batch is not None)

    def told(message: Message, error: BaseException | None, outcome: Outcome, by_rule: bool) -> None:
        tell(message, error, outcome, by_rule)
        if recorder is not None:
            recorder.told(message, error, outcome)
        if not is_relay and not isinstance(outcome, Ack | Release):
            streak.told(message, error, outcome)

    tracebacks = app.settings.dead_letter_tracebacks
    policy = Policy(
        d.attempts, d.backoff, d.on_error, subscription.dead_letter is not None, told, tracebacks, d.handler
    )
    layers = handler_layers(cast("Sequence[Middleware]", using.middleware), using)
    if letters_of is not None:
        layers = skipping_committed(layers, using, letters_of, app.connection)
    has_middleware = not all(map(is_ours, layers))
    if has_middleware and d.batch is not None:
        layers.insert(0, repeating_undone)
    recorder = None if keeper is None else _add_recorder(layers, d, using, handlers, keeper)
    if is_transactional:
        layers = undoing_failed_calls(layers)

    call = _composed(call, layers, d, compiled, has_middleware)
    may_wait = layers or compiled.components or is_transactional or d.task_per_message or limiter is not None
    if may_wait or d.template or any(map(_looks_by_itself, handlers)):
        call = _with_second_look(call, handlers if model is None else ())
    if not is_transactional and any(isinstance(one, Inbox | Tracked) for one in using.middleware):
        call = with_steps_after_verdict(call)
    if d.task_per_message:
        call = in_a_task(call)
    named = subscription if model is None else model.subscription
    facts = SubscriberFacts(
        subscriber=d.handler_name, name=named.name, group=named.group, broker=d.broker, system=system
    )
    around, durations = app.observation.around_handler(facts, d.durations, None if model is None else model.durations)

    def make_plan(source: Callable[[], Source]) -> Plan:
        inside, sharing = transactions.around(d, transaction, using, call, source)
        whole = log.each(around(inside))
        if d.letters_of is not None:
            whole = always_restoring(whole)
        if recorder is not None:
            whole = recorder.around(whole)
        if limiter is not None and sharing is not None:
            whole, sharing = _limited_as_one(whole, sharing, limiter)
        elif limiter is not None:
            within = limited(whole, limiter, d.batch is not None)
            within = within if recorder is None else recorder.before_limits(within)
            whole = by_key(within, whole) if limiter.only_named_keys else within
        return Plan(
            where=d.where,
            subscription=subscription,
            capabilities=using.capabilities,
            call=whole,
            policy=policy,
            workers=d.workers,
            batch=Batch(d.commit.count) if d.commit else d.batch,
            has_middleware=has_middleware,
            transactional=is_transactional,
            sharing=sharing,
            decode=compiled.decode,
            timeout=d.timeout,
            max_age=d.max_age,
            expired=None if is_relay else d.expired,
            prefetch=d.prefetch,
            max_bytes=d.max_bytes,
            held=d.held,
            retries_hold_key=d.retries_hold_key,
            stores_attempts=stores_attempts,
            limiter=limiter,
            recorder=recorder,
            streak=streak,
            watches=[] if is_relay else watches,
            dead_letter=putting_aside(subscription, partial(app.connection, d.broker)),
            reachability=path.reachability,
        )

    return make_plan, durations


def _limited_as_one(call: Call, sharing: Sharing, limiter: Limiter) -> tuple[Call, Sharing]:
    """Let a shared transaction wait for a worker of its template before it begins, and never while it has locks."""
    alone = limited(call, limiter, batch=False)

    def choose(message: Delivery) -> Awaitable[object]:
        return alone(message) if message.unit is None else call(message)

    return choose, Sharing(sharing.within, lambda each: limited(sharing.transaction(each), limiter, batch=True))


def _add_recorder(
    layers: list[Middleware], d: Declaration, using: UsingSubscriber, handlers: Sequence[Handler], keeper: Keeper
) -> JobRecorder:
    """Return the recorder of a subscriber's jobs, and insert its steps into `layers`."""
    # An inbox without a transaction marks a message before its settlement, so the result is stored before that.
    inside_inbox = [n for n, one in enumerate(using.middleware, 1) if isinstance(one, Inbox) and not using.store]
    publishes = any(handler.declaration.publishes is not None for handler in handlers)
    recorder = JobRecorder(keeper, using, bool(inside_inbox), publishes=publishes)
    if d.batch is None:
        layers.insert(max(inside_inbox, default=0), recorder.keep_result)
    if using.store or inside_inbox:
        layers.insert(0, recorder.store_success)
    return recorder


def _composed(call: Call, layers: list[Middleware], d: Declaration, compiled: Compiled, has_middleware: bool) -> Call:
    if d.batch is None:
        return compose(call, layers)
    if compiled.components or compiled.provided is not None:
        call = noting_batch(call, has_middleware)
    return compose_batch(call, layers)


def _with_second_look(call: Call, handlers: Sequence[Handler]) -> Call:
    """Keep a message from its handler if this process has lost it while a layer waited."""
    for handler in handlers:
        if not _looks_by_itself(handler):
            handler.compiled.call_instead(looking(handler.compiled.names["_handler"]))
    return refusable(call)


def _looks_by_itself(handler: Handler) -> bool:
    return actual_place(handler.declaration) != "loop" or handler.compiled.provided is not None
