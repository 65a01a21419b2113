"""The `TestApp` inside a `SyncTestApp`. All of it runs in the thread of the event loop."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from concurrent.futures import Executor, Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager
from functools import partial
from typing import Any, ParamSpec, TypeAlias, TypeVar

import msgspec

from streamfw.app import App
from streamfw.broker import Source, Subscription
from streamfw.contracts.slot import SLOT
from streamfw.engine.runtime.state.plan import Plan
from streamfw.features.shared.options import Shared
from streamfw.util.functions import place_of
from streamfw.vocabulary.middleware import Call

from ._clock import real_time
from ._gate import Gate
from ._host import ThreadOfTest, until_made
from ._libraries import transactions_as_in_a_worker
from ._records import Watched
from ._sandbox import sandbox
from .app import TestApp

logger = logging.getLogger("streamfw")
P = ParamSpec("P")
T = TypeVar("T")
AnyTransactionFactory: TypeAlias = Callable[[], AbstractContextManager[object] | AbstractAsyncContextManager[object]]


class Hosted(TestApp, Executor):
    """Leaves blocking calls to `thread`. It is the app's `Host`, and the executor of asgiref's calls."""

    _A_SETTLE = "a `tb.settle()`"
    _hosts_always = True

    def __init__(
        self, app: App, thread: ThreadOfTest, transaction: AnyTransactionFactory | None, **options: Any
    ) -> None:
        super().__init__(app, transaction=transaction and partial(self._in_transaction, transaction), **options)
        self._thread = thread
        self._gate = Gate()

    async def with_handlers(self, work: Awaitable[T]) -> T:
        """Await `work`, and let subscribers have messages meanwhile."""
        with self._gate.open():
            return await work

    async def settle(self, timeout: float | None = None) -> None:
        """See `TestApp.settle`. If no handler has run, say which messages have come too early."""
        await super().settle(timeout)
        if any(one.entries for one in self._watched):
            return
        if early := sandbox().names_outside() & {one.built.subscription.name for one in self._watched}:
            logger.warning(
                "settle() has run no handler. This test has published to %s outside of the SyncTestApp, which starts "
                "with empty brokers: enter it first, in setUp or in an earlier fixture",
                ", ".join(map(repr, sorted(early))),
            )

    def _prepare(self) -> None:
        super()._prepare()
        self._work.next_rest = self._thread.next_rest

    def _watch_connection(self, broker: str, connection: Any) -> None:
        super()._watch_connection(broker, connection)
        open_ = connection.open

        async def open_guarded(subscription: Subscription) -> Source:
            source: Source = await open_(subscription)
            if any(one.built.subscription is subscription for one in self._watched):
                self._gate.guard(source, interruptible=not self._live and not isinstance(subscription.source, Shared))
            return source

        vars(connection)["open"] = open_guarded

    # -- transactions

    def _watching(self, one: Watched, make_plan: Callable[[Any], Plan]) -> Callable[[Any], Plan]:
        declaration = one.built.declaration
        if one.built.transaction.database is None or place_of(declaration.handler, declaration.run_in) == "loop":
            return super()._watching(one, make_plan)

        def make_holding_plan(source: Any) -> Plan:
            plan = make_plan(source)
            plan.call = self._holding(plan.call)
            if (sharing := plan.sharing) is not None:
                plan.sharing = msgspec.structs.replace(
                    sharing, transaction=lambda call: self._holding(sharing.transaction(call))
                )
            return plan

        return super()._watching(one, make_holding_plan)

    def _holding(self, call: Call) -> Call:
        async def call_holding(message: Any) -> Any:
            async with self._thread.held():
                return await call(message)

        return call_holding

    @asynccontextmanager
    async def _in_transaction(self, make: AnyTransactionFactory) -> AsyncGenerator[object, None]:
        """Yield the test's transaction. A blocking one begins and ends in the test's thread."""
        manager = await until_made(self._thread.submit(make))
        if isinstance(manager, AbstractAsyncContextManager):
            async with manager as connection:
                yield connection
            return
        blocking: AbstractContextManager[object] = manager
        async with self._thread.held():
            entering = self._thread.submit(blocking.__enter__)
            try:
                yield await until_made(entering)
            except BaseException as error:
                if entering.exception() is None:
                    await self.run(partial(blocking.__exit__, type(error), error, error.__traceback__))
                raise
            await self.run(partial(blocking.__exit__, None, None, None))

    # -- calls in the test's thread

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """See `Executor.submit`."""

        def call() -> T:
            with transactions_as_in_a_worker():
                return fn(*args, **kwargs)

        return self._thread.submit(call)

    async def run(self, function: Callable[[], T]) -> T:
        """See `Host.run`."""
        return await until_made(self.submit(function))

    def around_handler(self) -> AbstractContextManager[None]:
        """See `Host.around_handler`."""
        return transactions_as_in_a_worker()

    async def run_handler(self, call: Callable[[], None]) -> None:
        """See `Host.run_handler`."""

        def timed() -> float:
            began = real_time()
            call()
            return real_time() - began

        await self._time_out(await self._thread.begin(timed))

    def _handler_blocks_test(self) -> bool:
        return self._thread.in_call

    async def _time_out(self, seconds: float) -> None:
        """In `advance`, a handler takes no time, unless it has really exceeded its timeout."""
        slot = SLOT.get(None)
        if slot is None or self._clock is None or not self._clock.stands:
            return
        for one in self._watched:
            pool = one.pump.worker_pool
            timeout = slot.options.get("timeout", pool.timeout)
            if slot in pool.slots and timeout is not None and seconds > timeout:
                if slot.started > slot.clock():  # a handler may have stopped its clock at its end
                    slot.begin(slot.in_thread)
                slot.pool.rearm()
                self._clock.move_past(slot.started + timeout)
                await asyncio.sleep(0)
                await asyncio.sleep(0)  # a due timer runs at the end of a turn

    def report(self, error: BaseException, note: str) -> None:
        """See `Host.report`."""
        self._failures.add(error, note)
