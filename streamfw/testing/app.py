"""`TestApp` runs the unchanged app inside a test."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from contextvars import copy_context
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, TypeVar, Unpack

from streamfw.app import App
from streamfw.engine.assembly.built import BuiltSubscriber
from streamfw.engine.assembly.parameters.providers import OVERRIDES
from streamfw.engine.runtime.fetching.fetcher import Fetcher
from streamfw.engine.runtime.state.plan import Plan
from streamfw.engine.runtime.working.workers import WorkerPool
from streamfw.errors import NotRunning, Unsupported
from streamfw.errors.task_methods import explain_task_method
from streamfw.integrations.asgi import TESTED
from streamfw.jobs.keeper import Keeper
from streamfw.message import Message, Outgoing
from streamfw.outcome import Outcome
from streamfw.unit_of_work import current_unit, outside_transaction
from streamfw.util.advice import no_seconds
from streamfw.util.cancellation import outwait
from streamfw.util.refusal import Refusal
from streamfw.vocabulary.publish_options import PublishOptions

from ._callers import CallerPublishes
from ._clock import SLACK, VirtualClock
from ._failures import Failures
from ._lent import StateGiven, bind_state, given_to, lent, not_in_memory
from ._memory import StandIn, TransactionFactory
from ._observations import Observations
from ._records import Entry, Outbox, Sent, Watched
from ._sandbox import hosting
from ._table_work import rows_left
from ._work import Expected, NotSettled, Work

E = TypeVar("E", bound=BaseException)
DRAIN = 1.0  # seconds that handlers may take to end after the test
ASK_AGAIN = 0.02  # seconds between two looks at a real table


class TestApp(Observations):
    """Runs `app` in process for a test, with memory instead of its brokers.

        async with TestApp(app) as tb:
            await tb.publish("orders", Order(1, "tea"))
            await tb.settle()
            tb.assert_acked(ship, times=1)

    - `live`: use the app's own brokers, with the same test. Then time is real, also in `advance`.
    - `state`: the values for `State` parameters. The app's lifespan does not run. Values in a sequence are found by
      type. A mapping names the type of each value: ``state={Pool: FakePool()}``.
    - `transaction`: supplies the transactions of handlers with ``transactional=True``, because memory has none. It is a
      function that returns an async context manager. The handler gets what that context yields. For a rollback, the
      context is left with an error.
    - `dependency_overrides`: providers of ``Depends`` and their replacements, as in FastAPI. They are read on entering.
    - `raise_errors`: whether `settle`, `advance` and the end of the context raise errors of handlers.
    - `timeout`: seconds of real time that `settle` and `advance` may take.

    With ``live=True`` and ``Outbox(emit=True)``, `settle` cannot tell that a rollback to a savepoint has undone a
    publish, and waits for that message until `timeout`.

    Use a new `TestApp` for each run. The app is restored afterwards. At the end, handlers have one second to finish.
    Leaving the block then raises any error of a handler that the test has not seen, and any error that ended the app.
    Entering raises the errors of `App.build`.
    """

    __test__ = False  # pytest: this is not a test class
    _hosts_always = False  # all apps publish to its brokers, also outside Django's tests

    def __init__(
        self,
        app: App,
        *,
        live: bool = False,
        state: StateGiven | None = None,
        transaction: TransactionFactory | None = None,
        dependency_overrides: Mapping[Any, Callable[..., Any]] | None = None,
        raise_errors: bool = True,
        timeout: float = 10.0,
    ) -> None:
        if live and transaction is not None:
            raise ValueError("transaction= is for memory; with live=True the broker has its own")
        super().__init__(app)
        self._live = live
        self._state = state
        self._transaction = transaction
        self._timeout = timeout
        self._failures = Failures(raise_errors, self._A_SETTLE)
        self._overrides = {} if dependency_overrides is None else dependency_overrides
        self._stack = ExitStack()
        self._runner: asyncio.Task[None] | None = None
        self._stop = asyncio.Event()
        self._stand_ins: dict[str, StandIn] = {}
        self._clock: VirtualClock | None = None
        self._entered = False
        self._told: BaseException | None = None  # the app's failure after it was raised

    # -- life

    async def __aenter__(self) -> Self:
        if self._entered:
            raise NotRunning("a TestApp is entered once; make another one for another run")
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise Unsupported(
                "a TestApp runs on asyncio; with anyio's pytest plugin: anyio_backend = 'asyncio'"
            ) from None
        self._entered = True
        with ExitStack() as stack:
            if not self._live:
                self._clock = VirtualClock.of(loop)
                if self._clock is not None:
                    stack.callback(self._clock.give_up)
            self._borrow(stack)
            self._prepare()
            self._callers = CallerPublishes(self.app, self._watched, self._expected, self._outbox)
            if self._live:
                self._callers.watch(stack)
            await self._start()
            TESTED[self.app] = None if self._hosts_always else loop
            stack.callback(TESTED.pop, self.app)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._stack:
            failure = await self._end()
        if error is not None:
            explain_task_method(error)
            for one in (*self._failures.take(), *([failure] if failure not in (None, error) else ())):
                if one is not error:
                    error.add_note("\n".join([f"meanwhile: {one!r}", *getattr(one, "__notes__", ())]))
            return
        if failure is not None:
            raise failure
        self._failures.raise_pending()

    if not TYPE_CHECKING:
        __enter__ = Refusal(
            "`with TestApp(app)` lacks `async`: in an `async def` test, write `async with TestApp(app) as tb:`. A "
            "`def` test writes `with SyncTestApp(app) as tb:`"
        )
        __exit__ = __enter__

    def _borrow(self, stack: ExitStack) -> None:
        """Use the app, on memory unless `live`."""
        brokers = None if self._live else self._make_stand_ins
        stack.enter_context(
            lent(self.app, brokers, self._state, self._watch_connection, drain_timeout=DRAIN, wait=self._timeout)
        )

    def _make_stand_ins(self, names: Iterable[str]) -> dict[str, StandIn]:
        clock = self._clock.time if self._clock is not None else None
        given = {name: given_to(self.app, name) for name in names}
        self._stand_ins = {
            name: StandIn(name, clock, self._transaction, one.routes, one.url) for name, one in given.items()
        }
        return self._stand_ins

    def _prepare(self) -> None:
        """Build the app and observe its subscribers."""
        self._overridden = dict(self._overrides)
        context = copy_context()
        context.run(OVERRIDES.set, self._overridden)
        built = context.run(self.app.build)
        if not self._live:
            not_in_memory(built.declared(), self._stand_ins)
        if self._state is not None:
            bind_state(built, self._state)
        self._watched = []
        self._routes = {name: path.routes for name, path in built.publish_paths.items() if path.routes}
        self._expected = Expected(self._watched)
        asides: set[tuple[str, str | None]] = set()
        self._outbox = Outbox(self._on_sending, self._on_refused, asides)
        self._work = Work(self._watched, self._outbox, self._ready, self._check, self._clock)

        def watch(subscriber: BuiltSubscriber) -> None:
            one = Watched(subscriber, self._on_error, self._on_end)
            subscriber.make_plan = self._watching(one, subscriber.make_plan)
            asides.add((subscriber.broker, subscriber.subscription.dead_letter))
            self._watched.append(one)
            self._expected.add(one, self._outbox.messages if self._live else ())

        built.on_added = watch
        for subscriber in built.declared():
            watch(subscriber)

    def _watching(self, one: Watched, make_plan: Callable[[Any], Plan]) -> Callable[[Any], Plan]:
        def make_watched_plan(source: Any) -> Plan:
            plan = make_plan(source)
            plan.call = one.call(plan.call)
            plan.policy.witness = one.decided
            if self._clock is not None:
                plan.clock = self._clock.time
            return plan

        return make_watched_plan

    async def _start(self) -> None:
        """Run the app in its own task, because a fixture may be left in another task than it was entered in."""
        started = asyncio.get_running_loop().create_future()
        runner = asyncio.create_task(self._run(started), name="TestApp")
        self._runner = runner
        try:
            await asyncio.wait({runner, started}, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            await self._end(at_once=True)
            raise
        if runner.done():
            runner.result()
            raise AssertionError("the app ended before it had started")

    async def _run(self, started: asyncio.Future[None]) -> None:
        async with self.app.running(), hosting(self.app, self._hosts_always):
            started.set_result(None)
            await self._stop.wait()

    async def _end(self, at_once: bool = False) -> BaseException | None:
        """End the app. Return the error that ended it, unless the test has seen it."""
        runner = self._runner
        assert runner is not None
        self._stop.set()
        if at_once:
            runner.cancel()
        if cancellation := await outwait(runner, runner.cancel):
            raise cancellation
        failure = None if runner.cancelled() else runner.exception()
        return failure if failure is not self._told else None

    # -- what it is told

    def _watch_connection(self, broker: str, connection: Any) -> None:
        self._outbox.watch(broker, connection)

    def _on_sending(self, broker: str, message: Outgoing) -> None:
        if self._live:
            self._expected.sending(broker, message)

    def _on_refused(self, broker: str, message: Outgoing) -> None:
        if self._live:
            self._expected.refused(broker, message)

    def _on_end(self, one: Watched, message: Message, outcome: Outcome) -> None:
        if self._live:
            self._expected.ended(one, message, outcome)

    def _on_error(self, one: Watched, entry: Entry, error: BaseException) -> None:
        message = entry.message
        outcome = f"; the outcome is {entry.outcome!r}" if entry.outcome is not None else ""
        self._failures.add(
            error, f"in {one.where_of(entry)}, with message {message.message_id}, attempt {message.attempt}{outcome}"
        )

    def _ready(self) -> Iterable[str]:
        """Describe the messages that brokers have for subscribers now."""
        if self._live:
            return self._expected.missing()
        return [
            f"{one.where} has messages ready at its broker"
            for one in self._watched
            if self._stand_ins[one.built.broker].ready(one.built.subscription)
            and one.pump.lanes.held < one.pump.plan.held
            and not one.built.has_left
        ]

    def _check(self) -> None:
        """Raise the error that ended the app."""
        if self._runner is None:
            raise NotRunning("this TestApp is not entered: async with TestApp(app) as tb")
        if self._overrides != self._overridden:
            raise Unsupported("dependency_overrides has changed: set them before the TestApp is entered")
        failure = self.app.failure
        if self._runner.done():
            failure = None if self._runner.cancelled() else self._runner.exception()
        if failure is not None:
            self._told = failure
            raise failure
        if self._runner.done():
            raise NotRunning("this TestApp was left: nothing runs any more")

    # -- what a test does

    async def publish(
        self,
        name: str,
        payload: object,
        *,
        broker: str = "default",
        allow_unroutable: bool = False,
        **options: Unpack[PublishOptions],
    ) -> str:
        """Publish like `App.publish`, and return the message id. Wait for the effects with `settle`."""
        self._check()
        # A test may keep a transaction open, which its handlers share.
        with outside_transaction() if current_unit() is None else nullcontext():
            return await self.app.publish(name, payload, broker=broker, allow_unroutable=allow_unroutable, **options)

    async def settle(self, timeout: float | None = None) -> None:
        """Wait until no work is left: all published messages, and everything that follows from them.

        Messages that wait for their time (a delay, a retry) are left waiting. Use `advance` for them. An incomplete
        batch is handled without its wait. Tasks that a handler started and did not await are unknown here.

        If a subscriber has reached a rate `Limit` without ``by=``, this method waits for the limit in real time. So
        test a rate with `advance`.

        Raises errors of handlers (several as an `ExceptionGroup`), `NotSettled` after `timeout` seconds of real time,
        and the error that ended the app.
        """
        await self._until(self._settled(self._work_of(), self._timeout if timeout is None else timeout))

    async def _settled(self, work: Work, seconds: float) -> None:
        deadline = work.now() + seconds
        await self._messages_settled(work, seconds)
        while self._live and self._routes:
            handled = [len(one.entries) for one in self._watched]
            left = await rows_left(self.app, self._watched, self._expected.later())
            if not left and work.settled() and handled == [len(one.entries) for one in self._watched]:
                return
            if work.now() > deadline:
                raise NotSettled("\n  ".join([f"not settled within {seconds:g} s:", *left]))
            await asyncio.sleep(ASK_AGAIN)
            await self._messages_settled(work, seconds)

    async def _messages_settled(self, work: Work, seconds: float) -> None:
        deadline = work.now() + seconds
        await self._release_publishes()
        await self._callers.find_committed()
        await work.until_settled(seconds)
        # Handlers may have transactions of their own.
        while await self._callers.find_committed() or await self._release_publishes():
            if work.now() > deadline:
                raise work.not_settled(f"not settled within {seconds:g} s")
            await work.until_settled(seconds)

    async def _release_publishes(self) -> bool:
        """Send what waits for the end of an ``atomic()`` in a ``TestCase`` of Django. Return whether there was any."""
        return any([await one.uncommitted.release() for one in self._stand_ins.values()])

    def _sent(self) -> list[Sent]:
        return list(self._outbox.messages)

    async def advance(self, seconds: float, timeout: float | None = None) -> None:
        """Let `seconds` pass, without real waiting. Retries, delays, timeouts of handlers and their
        ``asyncio.sleep`` become due one after another, each with everything that follows.

        Stops at the first error of a handler and raises it. A handler that waits for something else, such as a database
        or a thread, has a tenth of a second for it before the clock moves on. Also raises what `settle` raises, and
        `Unsupported` on uvloop, whose clock cannot be set. With ``live=True``, time really passes, and must be less
        than `timeout`.
        """
        if not hasattr(seconds, "__float__"):
            raise no_seconds("advance(..)", seconds)
        if not seconds >= 0:
            raise ValueError(f"advance({seconds!r}): seconds, zero or more")
        bound = self._timeout if timeout is None else timeout
        work = self._work_of()
        if self._live:
            if seconds >= bound:
                raise ValueError(
                    f"advance({seconds:g}) with live=True really takes so long, and timeout is {bound:g} s: let the "
                    "pauses be shorter in this test, or give it more time with timeout="
                )
            await asyncio.sleep(seconds)
            await self._until(self._settled(work, bound))
            return
        if self._clock is None:
            loop = type(asyncio.get_running_loop()).__module__
            raise Unsupported(
                f"advance() moves the clock of asyncio's own event loop, and that of {loop} cannot be moved: run this "
                "test on asyncio.new_event_loop()"
            )
        await self._until(self._advance(work, self._clock, seconds, bound))

    async def _advance(self, work: Work, clock: VirtualClock, seconds: float, bound: float) -> None:
        """Move from timer to timer, and wait for quiet in between. Ends early if a handler failed."""
        deadline = work.now() + bound
        with clock.standing():
            began = clock.time()
            end = began + seconds
            await self._release_publishes()
            while True:
                now = clock.time()
                what = f"advance({seconds:g}) came to {now - began:g} s in {bound:g} s of real time (timeout=)"
                await work.until_quiet(deadline, bound, what)
                has_news = await work.thread_has_worked(bound)
                must_go_on = has_news or self._handler_blocks_test()
                if (now >= end and not must_go_on) or self._failures.pending:
                    return
                if work.now() > deadline:
                    raise work.not_settled(what)
                if has_news:
                    continue
                due = clock.next_timer(_is_idle)
                if due is not None and must_go_on:
                    end = max(end, due)
                if due is None or due > end + SLACK:
                    clock.move_to(end)
                else:
                    end += clock.move_past(due)  # later timers move by the same time

    def _handler_blocks_test(self) -> bool:
        """Return whether a handler waits in the test's own thread, so that `advance` cannot return yet."""
        return False

    async def _until(self, waiting: Coroutine[Any, Any, None]) -> None:
        """Await something. Errors that handlers raised meanwhile come before a timeout."""
        try:
            await waiting
        except Exception as error:
            for one in self._failures.take():
                error.add_note("\n".join([f"meanwhile: {one!r}", *getattr(one, "__notes__", ())]))
            raise
        self._failures.raise_pending()

    def _work_of(self) -> Work:
        self._check()
        return self._work

    def expect(
        self, kinds: type[E] | tuple[type[E], ...], *, match: str | None = None
    ) -> AbstractContextManager[list[E]]:
        """Expect errors of these types from handlers within the block, so that they are not raised. The block gets a
        list of them. Raises `AssertionError` at its end if there was none, or none whose text matches `match`."""
        return self._failures.expect(kinds, match)


def _is_idle(callback: Any) -> bool:
    """Return whether this is one of streamfw's periodic timers, which need not be awaited."""
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, WorkerPool):
        return callback.__name__ == "_check_timeouts" and not owner.running
    return isinstance(owner, Fetcher | Keeper) and callback.__name__ in ("_tick", "_look")
