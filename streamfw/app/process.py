"""Runs an app as a process: signals, exit codes, and the event loop.

    SIGTERM, SIGINT    drain; a second one ends at once, with exit code 130
    SIGHUP             drain; repeated ones are ignored, because a closing terminal may send two

If SIGHUP is ignored when the app starts (nohup), it stays ignored. A supervised app drains when its supervisor asks for
that, when the supervisor ends, or on SIGTERM or SIGINT. A second signal does not end a supervised app at once. The
supervisor handles SIGHUP.

The app also drains by itself: when a task is stuck (see `stuck`), and if it is to end when its queues are empty.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import socket
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from types import FrameType
from typing import Any, Protocol

from streamfw.broker import Connection
from streamfw.config.settings import Settings
from streamfw.contracts.supervisor import Supervisor
from streamfw.engine.assembly.built import Built
from streamfw.engine.runtime.offload.dispatch import end_the_process
from streamfw.errors import BrokerError, ConfigError, StreamError
from streamfw.observe.http.reports import ServedApp
from streamfw.util import handler_process

from .deadline import Deadline
from .emptiness import EMPTY, wait_until_empty
from .signals import Signals
from .stuck import StuckWatch

__all__ = ["Once", "Tie", "refuse_in_a_child", "run", "run_as_main"]

logger = logging.getLogger("streamfw")
SAME = 0.2  # seconds within which a repeated signal is the same request


class RunnableApp(ServedApp, Protocol):
    """The parts of an `App` that a process needs to run it."""

    @property
    def settings(self) -> Settings: ...

    def configure_logging(self, *, process: bool = False) -> None: ...

    def build(self) -> Built: ...

    def connection(self, broker: str = ...) -> Connection: ...

    def running(self, *, ends_process: bool = False) -> AbstractAsyncContextManager[object]: ...


class Tie(Protocol):
    """The link between a process and its supervisor.

    A process with this link treats any number of signals as one request to drain, because a service manager may signal
    all processes of a service at once. Only the supervisor may end the process by force.
    """

    def attach(self, loop: asyncio.AbstractEventLoop, stop: Callable[[str], None]) -> None:
        """Called when the event loop runs. To request a drain, call `stop` with the reason, from any thread."""

    def started(self) -> None:
        """The app runs."""

    def ended(self) -> None:
        """The app has drained or failed. The process is about to end."""


def refuse_in_a_child() -> None:
    """Raise `RuntimeError` in a child process for handlers. Such a process imports the program's main module again,
    and that import must not run the app."""
    if handler_process.IN_CHILD:
        raise RuntimeError(
            "a process for handlers has imported this module, and that has run the app: what runs it belongs under "
            "`if __name__ == '__main__':`"
        )


def run_as_main(app: RunnableApp, wait: float | None, caller: FrameType) -> None:
    """See `App.run`. `caller` is the frame that has called that method."""
    refuse_in_a_child()
    if asyncio._get_running_loop() is not None or threading.current_thread() is not threading.main_thread():
        raise RuntimeError(
            "app.run() starts its own event loop and takes the signals: call it in the main thread, outside of "
            "`async def` and without `await`. Elsewhere write `async with app.running(): await "
            "asyncio.Event().wait()`"
        )
    _warn_if_imported(caller)
    code = run(app, wait)
    if code:
        sys.exit(code)


def _warn_if_imported(caller: FrameType) -> None:
    """Warn if `App.run` is called by an import. A command such as ``streamfw check`` would then handle messages."""
    module = caller.f_globals.get("__name__", "__main__")
    if caller.f_code.co_name == "<module>" and module != "__main__":
        advice = 'put the call under `if __name__ == "__main__":`'
        logger.warning("importing %r calls app.run(), so the import lasts until the app ends: %s", module, advice)


def run(
    app: RunnableApp,
    wait: float | None = None,
    tie: Tie | None = None,
    http: str | None = None,
    until_empty: bool = False,
) -> int:
    """Run `app` until a signal. Return the exit code: 0 after a drain, 1 after a failure. Without a `tie`, a second
    SIGTERM or SIGINT ends the process at once, with 130. `wait` and `http` override the settings. With
    `until_empty`, empty queues end the run too: with 0, or with `EMPTY` for a supervisor."""
    app.configure_logging(process=tie is not None)
    try:
        built = app.build()
    except ExceptionGroup as errors:
        print(str(errors.args[0]).rstrip(), file=sys.stderr)
        return 1
    if wait is not None:
        app.settings.wait = wait
    if http is not None:
        app.settings.http = http
    deadline = Deadline(app.settings.drain_timeout)
    stuck = StuckWatch(built, supervised=tie is not None)
    try:
        with stuck.observing():
            code = _run(_main(app, tie, deadline, stuck, until_empty), uvloop=app.settings.uvloop)
    finally:
        deadline.returned()
    if code == 0:
        logger.info("drained")
    stuck.finish(code)
    return code


def _run(main: Coroutine[Any, Any, int], uvloop: bool) -> int:
    factory = None
    if uvloop:
        try:
            import uvloop as installed

            factory = installed.new_event_loop
        except ImportError:
            pass
    with asyncio.Runner(loop_factory=factory) as runner:
        runner.get_loop().set_exception_handler(_note)
        return runner.run(main)


def _note(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log errors that no task awaits.

    uvloop also reports a DNS look-up that fails after it was cancelled. That error is ignored here, because the code
    that tried to connect reports its own failure.
    """
    if not isinstance(context.get("exception"), socket.gaierror):
        loop.default_exception_handler(context)


class Once:
    """Recognises one request that arrives as two signals. ``timeout`` and some shells signal a process and then its
    group, within milliseconds."""

    def __init__(self) -> None:
        self._name = ""
        self._at = 0.0

    def note(self, name: str) -> None:
        """Note the first signal."""
        self._name = name
        self._at = time.monotonic()

    def repeats(self, name: str) -> bool:
        """Return whether this signal repeats the first one."""
        return name == self._name and time.monotonic() - self._at < SAME


@asynccontextmanager
async def _serving(app: RunnableApp, tie: Tie | None) -> AsyncIterator[None]:
    """Serve health and metrics if the settings say so. A supervisor does it for its workers."""
    settings = app.settings
    if settings.http is None or tie is not None:
        yield
        return
    from streamfw.observe.http.server import OneProcess, serving

    with serving(settings.http, OneProcess(app, asyncio.get_running_loop()), settings.http_token):
        yield


async def _main(app: RunnableApp, tie: Tie | None, deadline: Deadline, stuck: StuckWatch, until_empty: bool) -> int:
    stopped = asyncio.Event()
    loop = asyncio.get_running_loop()
    deadline.loop = loop
    main = asyncio.current_task()
    assert main is not None
    started = False
    code = 0

    first: Once = Once()
    asked = threading.Lock()  # taken by the first request to stop

    def drain() -> None:
        deadline.begin()
        stopped.set()
        if not started:  # still waiting for a server, so there is nothing to drain
            main.cancel()

    def stop(reason: str) -> None:
        """Called in any thread."""
        if asked.acquire(blocking=False):
            first.note(reason)
            stuck.restart.refused = True
            deadline.begin()
            logger.info("%s: draining%s", reason, "" if tie is not None else " (a second signal ends at once)")
            loop.call_soon_threadsafe(drain)
        elif tie is None and reason != "SIGHUP" and not first.repeats(reason):
            logger.warning("%s again: ending at once", reason)
            end_the_process(130)

    numbers = [signal.SIGINT, signal.SIGTERM]
    hangup = getattr(signal, "SIGHUP", None)  # Windows has none
    if tie is None and hangup is not None and signal.getsignal(hangup) is not signal.SIG_IGN:
        numbers.append(hangup)
    signals = Signals(numbers, stop)
    if tie is not None:
        tie.attach(loop, stop)
    watch = Supervisor().repeat("looking for stuck tasks", partial(stuck.watch, drain))  # also during the drain
    try:
        async with _serving(app, tie), app.running(ends_process=True):
            started = True
            signals.take_over()
            if tie is not None:
                tie.started()
            if until_empty and await _is_empty_first(app, stopped):
                code = 0 if tie is None else EMPTY
                drain()
            await stopped.wait()
    except asyncio.CancelledError:
        if not stopped.is_set():
            raise
    except (BrokerError, ConfigError) as error:
        logger.error("%s", error)
        return 1
    except ExceptionGroup as errors:
        for one in errors.exceptions:
            logger.error("%s", one, exc_info=None if isinstance(one, StreamError) else one)
        return 1
    except Exception as error:
        logger.exception("the app failed: %r", error, extra={"error_type": type(error).__qualname__})
        return 1
    finally:
        watch.cancel()
        if tie is not None:
            tie.ended()
        signals.close()
        deadline.app_ended()
    return code


async def _is_empty_first(app: RunnableApp, stopped: asyncio.Event) -> bool:
    """Wait until the queues are empty or the app is stopped. Return whether the queues came first."""
    tasks = Supervisor()
    empty = tasks.call("waiting until empty", wait_until_empty(app.build(), app.connection))
    stopping = tasks.call("waiting for a stop", stopped.wait())
    try:
        await asyncio.wait((empty, stopping), return_when=asyncio.FIRST_COMPLETED)
        if stopped.is_set():
            return False
        empty.result()
        return True
    finally:
        await tasks.close()
