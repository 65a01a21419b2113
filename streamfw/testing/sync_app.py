"""`SyncTestApp` runs the unchanged app inside a blocking test.

A `def` handler runs only while the test's thread waits. So it cannot answer a request from another thread, such as that
of Django's live server. Its ``timeout=`` counts real time, and fails the message after the handler has returned.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Mapping
from contextlib import AbstractContextManager, ExitStack, suppress
from contextvars import copy_context
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, Unpack, cast

from streamfw.app import App
from streamfw.brokerkit.store.host import HOST
from streamfw.engine.publishing.publisher import Publisher
from streamfw.engine.publishing.sync_publisher import of_this_thread
from streamfw.errors import NotRunning, ReplyTimeout, Unsupported
from streamfw.jobs import Jobs
from streamfw.util.lazy_text import with_this_language
from streamfw.util.refusal import Refusal
from streamfw.util.waiting import TEST_LOOPS, run_here
from streamfw.vocabulary.publish_options import PublishOptions

from ._clock import real_time
from ._host import ThreadOfTest
from ._hosted import AnyTransactionFactory, Hosted
from ._lent import StateGiven
from ._libraries import check_libraries, thread_sensitive_calls_to
from ._observations import Observations
from ._records import Sent

E = TypeVar("E", bound=BaseException)
T = TypeVar("T")
_NEED_HANDLERS: Final = frozenset(one.__code__ for one in (App.request, Publisher.request, Jobs.result))


class SyncTestApp(Observations):
    """Runs `app` for a test that blocks, with memory instead of its brokers. The default is the app of Django's tasks.

        with SyncTestApp(app) as tb:
            client.post("/orders")
            tb.settle()
            tb.assert_acked(ship, times=1)

    It has the options and methods of `TestApp`. `transaction` may also return a plain context manager.

    Messages wait at their broker until the test calls `settle` or `advance`, or waits for a reply or a job's result.
    Then `def` handlers run one at a time in the test's own thread, so they see its uncommitted rows. Calls of
    asgiref's ``sync_to_async`` run in that thread too. The event loop runs in another thread.
    """

    __test__ = False  # pytest: this is not a test class
    _A_SETTLE = Hosted._A_SETTLE

    def __init__(
        self,
        app: App | None = None,
        *,
        live: bool = False,
        state: StateGiven | None = None,
        transaction: AnyTransactionFactory | None = None,
        dependency_overrides: Mapping[Any, Callable[..., Any]] | None = None,
        raise_errors: bool = True,
        timeout: float = 10.0,
    ) -> None:
        super().__init__(_app_of_tasks() if app is None else app)
        self._thread = ThreadOfTest()
        self._hosted = Hosted(
            self.app,
            self._thread,
            transaction,
            live=live,
            state=state,
            dependency_overrides=dependency_overrides,
            raise_errors=raise_errors,
            timeout=timeout,
        )
        self._stack = ExitStack()
        self._loop: asyncio.AbstractEventLoop | None = None

    # -- life

    def __enter__(self) -> Self:
        _refuse_running_loop()
        if self._loop is not None:
            raise NotRunning("a SyncTestApp is entered once; make another one for another run")
        check_libraries()
        with ExitStack() as stack:
            loop = _Loop()
            self._loop = loop
            self._thread.attach(loop)
            runner = threading.Thread(target=loop.run_until_stopped, name="SyncTestApp", daemon=True)
            runner.start()
            stack.callback(runner.join)
            stack.callback(loop.call_soon_threadsafe, loop.end)
            stack.enter_context(thread_sensitive_calls_to(self._hosted, loop))
            TEST_LOOPS[loop] = self._wait_for_caller
            stack.callback(TEST_LOOPS.pop, loop)
            context = copy_context()
            context.run(HOST.set, self._hosted)
            context.run(self._wait, loop, self._hosted.__aenter__(), False)
            self._watched = self._hosted._watched
            self._routes = self._hosted._routes
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        __tracebackhide__ = True
        with self._stack:
            self._wait(self._running_loop(), self._hosted.__aexit__(kind, error, trace), handlers=False)

    if not TYPE_CHECKING:
        __aenter__ = Refusal(
            "a SyncTestApp is for `def` tests: an `async def` test writes `async with TestApp(app) as tb:`"
        )
        __aexit__ = __aenter__

    # -- what a test does

    def publish(
        self,
        name: str,
        payload: object,
        *,
        broker: str = "default",
        allow_unroutable: bool = False,
        **options: Unpack[PublishOptions],
    ) -> str:
        """Publish like `App.publish`, and return the message id. Let its handlers run with `settle`."""
        _refuse_running_loop()
        loop = self._running_loop()
        publishing = self._hosted.publish(
            name, payload, broker=broker, allow_unroutable=allow_unroutable, **of_this_thread(options)
        )
        if options.get("using") is not None:  # on the caller's connection
            return run_here(publishing)
        return self._wait(loop, with_this_language(publishing), handlers=False)

    def settle(self, timeout: float | None = None) -> None:
        """Run handlers until no work is left. See `TestApp.settle`.

        You can stop at a breakpoint in a ``def`` handler without running into `timeout`. However long such a call
        takes, at most a hundredth of `timeout` is counted for it.
        """
        __tracebackhide__ = True
        self._wait(self._loop_for_handlers("settle"), self._hosted.settle(timeout), handlers=True)

    def advance(self, seconds: float, timeout: float | None = None) -> None:
        """Let `seconds` pass without real waiting, and run the handlers that become due. See `TestApp.advance`."""
        __tracebackhide__ = True
        self._wait(self._loop_for_handlers("advance"), self._hosted.advance(seconds, timeout), handlers=True)

    def expect(
        self, kinds: type[E] | tuple[type[E], ...], *, match: str | None = None
    ) -> AbstractContextManager[list[E]]:
        """Expect errors of these types from handlers within the block. See `TestApp.expect`."""
        return self._hosted.expect(kinds, match=match)

    def _sent(self) -> list[Sent]:
        return self._hosted._sent()

    # -- waiting for the loop

    def _running_loop(self) -> asyncio.AbstractEventLoop:
        if self._loop is None:
            raise NotRunning("this SyncTestApp is not entered: with SyncTestApp(app) as tb")
        if self._loop.is_closed():
            raise NotRunning("this SyncTestApp was left: nothing runs any more")
        return self._loop

    def _loop_for_handlers(self, method: str) -> asyncio.AbstractEventLoop:
        _refuse_running_loop()
        loop = self._running_loop()
        if not self._thread.is_current:
            raise Unsupported(f"{method}() runs handlers in the thread that has entered the SyncTestApp: call it there")
        if self._thread.in_call:
            raise Unsupported(f"{method}() in a handler would wait for that handler: call it in the test")
        return loop

    def _wait_for_caller(self, loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
        """Take the place of `run_in`."""
        try:
            return self._wait(loop, work, handlers=getattr(work, "cr_code", None) in _NEED_HANDLERS)
        except ReplyTimeout as error:
            if not self._thread.is_current:
                error.add_note("a SyncTestApp runs `def` handlers only while the test's own thread waits for them")
            raise

    def _wait(self, loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T], handlers: bool) -> T:
        """Return the result of `work` in `loop`, and make the app's blocking calls meanwhile."""
        __tracebackhide__ = True
        if handlers and loop is self._loop:
            work = self._hosted.with_handlers(work)
        future = asyncio.run_coroutine_threadsafe(_caught(work), loop)
        try:
            if self._thread.is_current:
                self._thread.serve(future, handlers)
            result, error = future.result()
        finally:
            future.cancel()  # after Ctrl-C, or the timeout of a test
        if error is not None:
            raise error
        return cast(T, result)


async def _caught(work: Coroutine[Any, Any, Any]) -> tuple[Any, BaseException | None]:
    """Return a result or an error. A future would replace a `TimeoutError`, and a task would end the loop by a
    `KeyboardInterrupt`."""
    __tracebackhide__ = True
    try:
        return await work, None
    except asyncio.CancelledError:
        raise
    except BaseException as error:
        return None, error


class _Loop(asyncio.SelectorEventLoop):
    """An event loop whose clock `advance` can move, and that goes on while the test freezes time."""

    _ends = False

    def time(self) -> float:
        return real_time()

    def end(self) -> None:
        self._ends = True
        self.stop()

    def run_until_stopped(self) -> None:
        """Run until `end`. Then cancel the tasks that are left, as `asyncio.run` does, and close."""
        with asyncio.Runner(loop_factory=lambda: self) as runner:
            runner.get_loop()
            while not self._ends:
                with suppress(KeyboardInterrupt, SystemExit):  # the task that raised it has it too
                    self.run_forever()


def _refuse_running_loop() -> None:
    if asyncio._get_running_loop() is not None:
        raise Unsupported(
            "a SyncTestApp would block the event loop that runs in this thread: an async test uses "
            "`async with TestApp(app) as tb`. For `def` handlers or tasks on the rows of Django's TestCase, enter the "
            "SyncTestApp in setUp, and write `await sync_to_async(tb.settle)()`"
        )


def _app_of_tasks() -> App:
    from streamfw.util.django_setup import has_tasks

    if not has_tasks():
        raise TypeError(
            "SyncTestApp() without an app runs Django's tasks, but settings.TASKS has no backend of streamfw: pass "
            "your app, SyncTestApp(app)"
        )
    from streamfw.integrations.django import tasks

    return tasks.app()
