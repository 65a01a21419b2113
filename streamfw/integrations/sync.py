"""Publishes from programs without an event loop, such as a web application on WSGI.

events = SyncApp(App(name="web"))
events.publish("orders", order)                        # blocks until the broker has accepted it
events.publish("orders", order, using=connection)      # a part of your database transaction
"""

from __future__ import annotations

import asyncio
import atexit
import os
import threading
from collections.abc import Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any, Final, TypeVar, Unpack

from streamfw.errors import NotRunning, PublishError
from streamfw.publishing.sync_publisher import of_this_thread

if TYPE_CHECKING:
    from streamfw.app import App
    from streamfw.message import IfWaiting, Placed
    from streamfw.publishing.path import PublishOptions

__all__ = ["SyncApp"]

T = TypeVar("T")
R = TypeVar("R")
_END: Final = 5.0  # seconds beyond the app's drain_timeout


class SyncApp:
    """Runs `app` in a thread with its own event loop, from the first publish until the process ends.

    Subscribers of `app` run there too, so a web application usually has an app without any. Every method blocks the
    calling thread. Thread-safe. `wait`: seconds to wait for an unreachable broker at the first publish.
    """

    def __init__(self, app: App, *, wait: float = 10.0) -> None:
        self.app, self._wait = app, wait
        self._lock = threading.Lock()
        self._process = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop: asyncio.Event
        self._thread: threading.Thread

    def publish(self, name: str, payload: object, *, broker: str = "default", **options: Unpack[PublishOptions]) -> str:
        """Publish to `name`. Return the message id when the broker has accepted the message. See `App.publish`."""
        return self._call(
            self.app.publish(name, payload, broker=broker, **of_this_thread(options)), options.get("using") is not None
        )

    def publish_many(
        self,
        name: str,
        payloads: Iterable[T],
        *,
        key_of: Callable[[T], str | None] | None = None,
        broker: str = "default",
        **options: Unpack[PublishOptions],
    ) -> list[str | PublishError]:
        """Publish many payloads to `name` together. See `Publisher.publish_many`."""
        work = self.app.publish_many(name, payloads, key_of=key_of, broker=broker, **of_this_thread(options))
        return self._call(work, options.get("using") is not None)

    def publish_unique(
        self,
        name: str,
        payload: object,
        unique_key: str,
        *,
        if_waiting: IfWaiting = "keep",
        window: float = 0.0,
        broker: str = "default",
        **options: Unpack[PublishOptions],
    ) -> Placed:
        """Publish to `name`, unless a message with this `unique_key` still waits there. See `App.publish_unique`."""
        work = self.app.publish_unique(
            name, payload, unique_key, if_waiting=if_waiting, window=window, broker=broker, **of_this_thread(options)
        )
        return self._call(work, options.get("using") is not None)

    def cancel(
        self, name: str, *, message_id: str | None = None, unique_key: str | None = None, broker: str = "default"
    ) -> bool:
        """Remove a message that still waits at `name`. See `App.cancel`."""
        return self._call(self.app.cancel(name, message_id=message_id, unique_key=unique_key, broker=broker), False)

    def reschedule(
        self,
        name: str,
        delay: float,
        *,
        message_id: str | None = None,
        unique_key: str | None = None,
        broker: str = "default",
    ) -> bool:
        """Deliver a waiting message `delay` seconds from now. See `App.reschedule`."""
        work = self.app.reschedule(name, delay, message_id=message_id, unique_key=unique_key, broker=broker)
        return self._call(work, False)

    def request(
        self,
        name: str,
        payload: object,
        reply: type[R],
        *,
        timeout: float = 30.0,
        broker: str = "default",
        **options: Unpack[PublishOptions],
    ) -> R:
        """Publish to `name` and return the reply of its handler. See `Publisher.request`."""
        return self._call(self.app.request(name, payload, reply, timeout=timeout, broker=broker, **options), False)

    def close(self) -> None:
        """Drain the app and end its thread. The end of the process does this too. The next publish starts it again."""
        with self._lock:
            loop, self._loop = self._loop, None
            if loop is not None and self._process == os.getpid():
                loop.call_soon_threadsafe(self._stop.set)
                self._thread.join(self.app.settings.drain_timeout + _END)

    def _call(self, work: Coroutine[Any, Any, T], alone: bool) -> T:
        """Run `work` in the app's event loop. `alone`: in the caller's transaction, which needs no running app."""
        try:
            if asyncio._get_running_loop() is not None:
                raise RuntimeError(
                    "this would block the event loop that it runs in: await the methods of the app itself"
                )
            if alone:
                return asyncio.run(work)
            loop = self._started()
        except BaseException:
            work.close()
            raise
        return asyncio.run_coroutine_threadsafe(work, loop).result()

    def _started(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            if self._loop is None:
                self._start()
            elif self._process != os.getpid():
                raise NotRunning(
                    "this process was forked from one that had already published: publish for the first time after the "
                    "fork, for example not while a server preloads the application"
                )
            assert self._loop is not None
            return self._loop

    def _start(self) -> None:
        began = threading.Event()
        failed: list[BaseException] = []

        async def run() -> None:
            self._stop = asyncio.Event()
            if self.app.settings.wait is None:
                self.app.settings.wait = self._wait
            async with self.app.running(on_failure=lambda error: None):  # it is logged, and publishing works on
                self._loop = asyncio.get_running_loop()
                began.set()
                await self._stop.wait()

        def main() -> None:
            try:
                asyncio.run(run())
            except BaseException as error:
                failed.append(error)
            finally:
                began.set()

        self._process = os.getpid()
        self._thread = threading.Thread(target=main, name="streamfw", daemon=True)
        self._thread.start()
        began.wait()
        if self._loop is None:
            raise failed[0]
        atexit.register(self.close)
