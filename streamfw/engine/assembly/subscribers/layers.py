"""Wraps the call of a handler in its layers, and makes the `PumpPlan` by which the subscriber's pump runs it.

The layers are, from the outermost: limits, the recorder of jobs, logging, tracing, the transaction, and middleware.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import cast

from streamfw.broker import Delivery, Source
from streamfw.component import UsingSubscriber
from streamfw.engine.assembly.built_app import AppDeclaration, BuiltSubscriber
from streamfw.engine.assembly.calls.wrappers import dead_letter_publisher, in_own_task
from streamfw.engine.assembly.compiled import Compiled, Handler
from streamfw.engine.assembly.placement import actual_place
from streamfw.engine.assembly.resources.components import handler_layers, with_component_hooks
from streamfw.engine.assembly.resources.transactions import TransactionSetup
from streamfw.engine.assembly.transaction_plan import TransactionPlan
from streamfw.engine.publishing.path import PublishPath
from streamfw.engine.runtime.failure_streak import FailureStreak
from streamfw.engine.runtime.lease_check import catch_refusals, with_lease_check
from streamfw.engine.runtime.message_snapshots import with_restore
from streamfw.engine.runtime.middleware_savepoints import with_savepoint_guards
from streamfw.engine.runtime.pump_plan import CommitSharing, FetchObserver, PumpPlan
from streamfw.features.limits.limiter import Limiter, choose_by_key, with_limits
from streamfw.inbox import Inbox
from streamfw.inbox.after_verdict import with_steps_after_verdict
from streamfw.jobs.keeper import JobMonitor
from streamfw.jobs.recorder import JobRecorder
from streamfw.message import Message
from streamfw.observe.logs import SubscriberLog
from streamfw.observe.metrics import Histogram
from streamfw.observe.tracing import SubscriberFacts
from streamfw.outbox.relay import Relay
from streamfw.outbox.tracked import Tracked
from streamfw.outcome import Ack, Outcome, Release
from streamfw.outcome.call_result import repeat_undone_alone, with_batch_recorded
from streamfw.outcome.policy import Policy
from streamfw.vocabulary.declaration import Batch, Declaration
from streamfw.vocabulary.dropped_outcomes import is_builtin_layer
from streamfw.vocabulary.middleware import Call, Middleware, compose, compose_batch

from .dead_letter_handlers import with_commit_checks


def build_layers(
    declaration: Declaration,
    transaction: TransactionPlan,
    using: UsingSubscriber,
    call: Call,
    compiled: Compiled,
    handlers: Sequence[Handler],
    limiter: Limiter | None,
    app: AppDeclaration,
    transactions: TransactionSetup,
    path: PublishPath,
    broker_system: str,
    keeper: JobMonitor | None,
    stores_attempts: bool,
    watches: list[FetchObserver],
    main_subscriber: BuiltSubscriber | None,
    model: BuiltSubscriber | None,
) -> tuple[Callable[[Callable[[], Source]], PumpPlan], Histogram | None]:
    """Return the function that makes the plan for a source, and the durations of the handler if they are measured.

    `call` is the innermost call. `main_subscriber` is set for a dead-letter handler: the subscriber whose dead letters
    it gets. The subscription of a template shares the compiled handlers, the durations and the names of spans with its
    `model`.
    """
    subscription = using.subscription
    is_transactional = transaction.database is not None
    log = SubscriberLog(declaration.where, subscription)
    # A relay reports its own failures, and the subscribers decide what expiry means.
    is_relay = any(isinstance(layer, Relay) for layer in declaration.middleware)
    log_and_notify = with_component_hooks(log.failed, using.middleware)
    streak = FailureStreak(log, declaration.batch is not None)

    def on_outcome(message: Message, error: BaseException | None, outcome: Outcome, by_rule: bool) -> None:
        """Pass the policy's verdict on a message to the log, the components, the recorder of jobs and the streak."""
        log_and_notify(message, error, outcome, by_rule)
        if recorder is not None:
            recorder.record_verdict(message, error, outcome)
        if not is_relay and not isinstance(outcome, Ack | Release):
            streak.record_outcome(message, error, outcome)

    tracebacks = app.settings.dead_letter_tracebacks
    policy = Policy(
        declaration.attempts,
        declaration.backoff,
        declaration.on_error,
        subscription.dead_letter is not None,
        on_outcome,
        tracebacks,
        declaration.handler,
    )
    layers = handler_layers(cast("Sequence[Middleware]", using.middleware), using)
    if main_subscriber is not None:
        layers = with_commit_checks(layers, using, main_subscriber, app.connection)
    has_user_middleware = not all(map(is_builtin_layer, layers))
    if has_user_middleware and declaration.batch is not None:
        layers.insert(0, repeat_undone_alone)
    recorder = None if keeper is None else _add_recorder(layers, declaration, using, handlers, keeper)
    if is_transactional:
        layers = with_savepoint_guards(layers)

    call = _apply_middleware(call, layers, declaration, compiled, has_user_middleware)
    # While a layer waits, the process may lose the message. It must then not reach the handler.
    may_wait = layers or compiled.components or is_transactional or declaration.task_per_message or limiter is not None
    if may_wait or declaration.template or any(map(_checks_lease_itself, handlers)):
        call = _with_lease_check(call, handlers if model is None else ())
    if not is_transactional and any(isinstance(layer, Inbox | Tracked) for layer in using.middleware):
        call = with_steps_after_verdict(call)
    if declaration.task_per_message:
        call = in_own_task(call)
    observed = subscription if model is None else model.subscription
    facts = SubscriberFacts(
        subscriber=declaration.handler_name,
        name=observed.name,
        group=observed.group,
        broker=declaration.broker,
        system=broker_system,
    )
    observe, durations = app.observation.around_handler(
        facts, declaration.durations, None if model is None else model.durations
    )

    def make_plan(source: Callable[[], Source]) -> PumpPlan:
        in_transaction, sharing = transactions.wrap_in_transaction(declaration, transaction, using, call, source)
        full_call = log.each(observe(in_transaction))
        if declaration.letters_of is not None:
            full_call = with_restore(full_call)
        if recorder is not None:
            full_call = recorder.around(full_call)
        if limiter is not None and sharing is not None:
            full_call, sharing = _limit_shared_transaction(full_call, sharing, limiter)
        elif limiter is not None:
            limited_call = with_limits(full_call, limiter, declaration.batch is not None)
            limited_call = limited_call if recorder is None else recorder.before_limits(limited_call)
            full_call = choose_by_key(limited_call, full_call) if limiter.only_named_keys else limited_call
        return PumpPlan(
            where=declaration.where,
            subscription=subscription,
            capabilities=using.capabilities,
            call=full_call,
            policy=policy,
            workers=declaration.workers,
            batch=Batch(declaration.commit.count) if declaration.commit else declaration.batch,
            has_middleware=has_user_middleware,
            transactional=is_transactional,
            sharing=sharing,
            decode=compiled.decode,
            timeout=declaration.timeout,
            max_age=declaration.max_age,
            expired=None if is_relay else declaration.expired,
            prefetch=declaration.prefetch,
            max_bytes=declaration.max_bytes,
            held=declaration.held,
            retries_hold_key=declaration.retries_hold_key,
            stores_attempts=stores_attempts,
            limiter=limiter,
            recorder=recorder,
            streak=streak,
            watches=[] if is_relay else watches,
            dead_letter=dead_letter_publisher(subscription, partial(app.connection, declaration.broker)),
            reachability=path.reachability,
        )

    return make_plan, durations


def _limit_shared_transaction(call: Call, sharing: CommitSharing, limiter: Limiter) -> tuple[Call, CommitSharing]:
    """Apply the limiter to a shared transaction as a whole, and to each message that runs outside of one.

    The transaction then waits for a worker of its template before it begins, and never while it has locks.
    """
    limited_call = with_limits(call, limiter, batch=False)

    def call_with_limit(message: Delivery) -> Awaitable[object]:
        return limited_call(message) if message.unit is None else call(message)

    return call_with_limit, CommitSharing(
        sharing.within, lambda per_message: with_limits(sharing.transaction(per_message), limiter, batch=True)
    )


def _add_recorder(
    layers: list[Middleware],
    declaration: Declaration,
    using: UsingSubscriber,
    handlers: Sequence[Handler],
    keeper: JobMonitor,
) -> JobRecorder:
    """Return the recorder of a subscriber's jobs, and insert its steps into `layers`."""
    # An inbox without a transaction marks a message before its settlement, so the result is stored before that.
    inbox_positions = [
        position for position, layer in enumerate(using.middleware, 1) if isinstance(layer, Inbox) and not using.store
    ]
    publishes = any(handler.declaration.publishes is not None for handler in handlers)
    recorder = JobRecorder(keeper, using, bool(inbox_positions), publishes=publishes)
    if declaration.batch is None:
        layers.insert(max(inbox_positions, default=0), recorder.keep_result)
    if using.store or inbox_positions:
        layers.insert(0, recorder.store_success)
    return recorder


def _apply_middleware(
    call: Call, layers: list[Middleware], declaration: Declaration, compiled: Compiled, has_user_middleware: bool
) -> Call:
    if declaration.batch is None:
        return compose(call, layers)
    if compiled.components or compiled.provided is not None:
        call = with_batch_recorded(call, has_user_middleware)
    return compose_batch(call, layers)


def _with_lease_check(call: Call, handlers: Sequence[Handler]) -> Call:
    """Keep a message from its handler if this process has lost it while a layer waited."""
    for handler in handlers:
        if not _checks_lease_itself(handler):
            handler.compiled.call_instead(with_lease_check(handler.compiled.names["_handler"]))
    return catch_refusals(call)


def _checks_lease_itself(handler: Handler) -> bool:
    """Return whether the handler's call already has that check, as it does outside the event loop or with providers."""
    return actual_place(handler.declaration) != "loop" or handler.compiled.provided is not None
