"""Wraps the call of a handler in its layers, and makes the `PumpPlan` by which the subscriber's pump runs it.

The *pump* is the loop that fetches, runs and settles a subscriber's messages. A *call* is a function that takes a
message or a batch and returns an awaitable, and a *layer* wraps one call in another. The layers are, from the
outermost: limits, the recorder of jobs, logging, tracing, the transaction, and middleware. A subscriber gets only the
layers that it needs, because each costs time per message.

`build_layers` composes the inner layers once. The transaction needs the open source, which changes with each pause and
resume. So `make_plan` adds it and the layers around it for each new pump.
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

    - `limiter`: enforces its limits. `keeper`: writes the records of its jobs. Each is None if there are none.
    - `stores_attempts`: the broker keeps the count of attempts across restarts.
    - `watches`: functions that inspect the fetched deliveries, to warn of mistakes.
    """
    subscription = using.subscription
    is_transactional = transaction.database is not None
    log = SubscriberLog(declaration.where, subscription)
    # A relay, which forwards an outbox, reports its own failures. It also forwards expired messages, because their
    # subscribers decide what expiry means.
    is_relay = any(isinstance(layer, Relay) for layer in declaration.middleware)
    log_and_notify = with_component_hooks(log.failed, using.middleware)
    streak = FailureStreak(log, declaration.batch is not None)  # counts failures in a row, for health

    def on_outcome(message: Message, error: BaseException | None, outcome: Outcome, by_rule: bool) -> None:
        """Pass the outcome that the policy has chosen for a message to the log, the components, the recorder of jobs
        and the streak.
        """
        log_and_notify(message, error, outcome, by_rule)
        if recorder is not None:
            recorder.record_verdict(message, error, outcome)
        if not is_relay and not isinstance(outcome, Ack | Release):
            streak.record_outcome(message, error, outcome)

    tracebacks = app.settings.dead_letter_tracebacks
    # The policy turns the handler's result or error into an outcome, such as a retry.
    policy = Policy(
        declaration.attempts,
        declaration.backoff,
        declaration.on_error,
        subscription.dead_letter is not None,
        on_outcome,
        tracebacks,
        declaration.handler,
    )
    # The middleware, with the layers that streamfw adds among it.
    layers = handler_layers(cast("Sequence[Middleware]", using.middleware), using)
    if main_subscriber is not None:
        layers = with_commit_checks(layers, using, main_subscriber, app.connection)
    has_user_middleware = not all(map(is_builtin_layer, layers))
    if has_user_middleware and declaration.batch is not None:
        layers.insert(0, repeat_undone_alone)  # reruns messages alone whose writes were rolled back
    recorder = None if keeper is None else _add_recorder(layers, declaration, using, handlers, keeper)
    if is_transactional:
        layers = with_savepoint_guards(layers)  # savepoints around each middleware of the user

    call = _apply_middleware(call, layers, declaration, compiled, has_user_middleware)
    # While a layer waits, the message's lease may end, and another process may get it. The message must then not reach
    # the handler, so ownership is checked just before the handler.
    may_wait = layers or compiled.components or is_transactional or declaration.task_per_message or limiter is not None
    if may_wait or declaration.template or any(map(_checks_lease_itself, handlers)):
        call = _with_lease_check(call, handlers if model is None else ())  # a model's handlers have the check already
    if not is_transactional and any(isinstance(layer, Inbox | Tracked) for layer in using.middleware):
        call = with_steps_after_verdict(call)  # runs the steps that a transaction would run after its end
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
        """Add the transaction and the outer layers, and return the plan for one pump.

        `source` returns its open source.
        """
        in_transaction, sharing = transactions.wrap_in_transaction(declaration, transaction, using, call, source)
        full_call = log.each(observe(in_transaction))
        if declaration.letters_of is not None:
            full_call = with_restore(full_call)  # the message goes on as a dead letter, so undo changes to it
        if recorder is not None:
            full_call = recorder.around(full_call)
        if limiter is not None and sharing is not None:
            full_call, sharing = _limit_shared_transaction(full_call, sharing, limiter)
        elif limiter is not None:
            limited_call = with_limits(full_call, limiter, declaration.batch is not None)
            limited_call = limited_call if recorder is None else recorder.before_limits(limited_call)
            # Messages without a key may skip the limits.
            full_call = choose_by_key(limited_call, full_call) if limiter.only_named_keys else limited_call
        return PumpPlan(
            where=declaration.where,
            subscription=subscription,
            capabilities=using.capabilities,
            call=full_call,
            policy=policy,
            workers=declaration.workers,
            # A shared transaction takes its messages like a batch.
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

    A shared transaction is one that several messages run in (``commit=``). It has a limiter only in a subscription of a
    template, whose workers are shared. The transaction then waits for a worker before it begins, and never while it has
    locks.
    """
    limited_call = with_limits(call, limiter, batch=False)

    def call_with_limit(message: Delivery) -> Awaitable[object]:
        # `unit` is set inside the shared transaction.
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
    """Return the object that writes the records of a subscriber's jobs, and insert its two middleware into `layers`.

    `keep_result` remembers the handler's return value, and `store_success` stores that the job is done.
    """
    # An inbox without a transaction marks a message as handled before it is settled, so the result must be stored
    # before that. These are the positions just inside such inboxes. `using.store` is the transaction's database.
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
    """Wrap `call` in `layers`, the first one outermost."""
    if declaration.batch is None:
        return compose(call, layers)
    if compiled.components or compiled.provided is not None:
        call = with_batch_recorded(call, has_user_middleware)  # remembers which messages the middleware has passed on
    return compose_batch(call, layers)


def _with_lease_check(call: Call, handlers: Sequence[Handler]) -> Call:
    """Keep a message from its handler if this process has lost it while a layer waited.

    The check goes directly around each handler, and raises if the message is lost. `catch_refusals` turns that into an
    outcome, outside of the middleware.
    """
    for handler in handlers:
        if not _checks_lease_itself(handler):
            handler.compiled.call_instead(with_lease_check(handler.compiled.names["_handler"]))
    return catch_refusals(call)


def _checks_lease_itself(handler: Handler) -> bool:
    """Return whether the handler's call already has that check, as it does outside the event loop or with providers."""
    return actual_place(handler.declaration) != "loop" or handler.compiled.provided is not None
