"""Raises errors with a remedy when an `App` is started or used in a way that only works in other frameworks.

Users come from FastStream, Celery or FastAPI, and try ``app.include_router(..)``, ``with app:`` or
``FastAPI(lifespan=app.running)``. Python's own errors would not say what to write instead. `App` uses the hooks in this
module to replace them.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial, wraps
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Final

from streamfw.errors.task_method_hints import explain_task_method
from streamfw.util.refusal import UnsupportedMethod

_WEB_APP_REMEDY: Final = "write FastAPI(lifespan=lifespan(app)), with `lifespan` from streamfw.integrations.asgi"
_NOT_A_LIFESPAN: Final = f"app.running is not the lifespan of a web application: {_WEB_APP_REMEDY}"
_START_REMEDIES: Final = (
    "in `async def`, write `async with app.running():`. Without an event loop, app.run() runs the handlers until a "
    "signal, and SyncApp(app) from streamfw.integrations.sync publishes. In a program that only publishes, give "
    "running() or SyncApp() the argument subscribe=False, so that it starts no handler"
)
NOT_A_CONTEXT_MANAGER: Final = f"an App is not a context manager: {_START_REMEDIES}"
NOT_A_WEB_APP: Final = (
    "a streamfw App is not a web application, so uvicorn cannot run it: start it with `streamfw run module:app`, or "
    f"with app.run(). To run it inside a web application, {_WEB_APP_REMEDY}"
)


# Methods that the apps of FastStream, Celery or Taskiq have, and that `App` lacks. A key may list several names,
# separated by spaces.
_REMEDIES_BY_METHOD: Final = {
    "include_router": "write app.include(billing), or give routers to the app, as in App(ship, billing)",
    "on_startup after_startup on_shutdown after_shutdown on_event": (
        "write an `async def` with one `yield` between the start and the end, and give it as App(.., lifespan=..)"
    ),
    "task": 'mark the function with @app.subscriber("a queue"), and start it with app.publish("a queue", payload)',
    "publisher": 'write @subscriber(.., publishes="a queue"), or make a Publisher for App(.., publishers=[..])',
    "consumer handler": 'mark the function with @app.subscriber("a queue")',
    "periodic add_periodic_task": "mark the function with @app.every(..) or @app.cron(..)",
    "middleware add_middleware": "give middleware to the app, as in App(.., middleware=[timed])",
    "send send_task enqueue": 'await app.publish("a queue", payload), or use SyncApp(app, subscribe=False).publish(..)',
    "publish_batch": 'write await app.publish_many("a queue", payloads)',
    "start startup": "write `async with app.running():`, or app.run() as the whole program",
    "connect": "write `async with app.running(subscribe=False):` to publish, or app.run() to run the handlers",
    "stop close shutdown": "the app drains at the end of `async with app.running():`, and app.run() drains on SIGTERM",
}


class Running[A]:
    """What `App.running` returns: an async context manager that gives the app. Like those of `asynccontextmanager`,
    it can also decorate an async function."""

    def __init__(self, new_context: Callable[[], AbstractAsyncContextManager[A]]) -> None:
        self._new_context = new_context
        self._context = new_context()

    async def __aenter__(self) -> A:
        return await self._context.__aenter__()

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        explain_task_method(error)  # adds advice if the body has called a method of another framework's tasks
        return await self._context.__aexit__(error_type, error, traceback)

    def __call__[**P, R](self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        # A web application, recognised by its `router`, calls its lifespan with itself as the argument.
        if hasattr(function, "router"):
            raise TypeError(_NOT_A_LIFESPAN)

        @wraps(function)
        async def while_running(*arguments: P.args, **options: P.kwargs) -> R:
            async with self._new_context():
                return await function(*arguments, **options)

        return while_running

    if not TYPE_CHECKING:  # hidden from type checkers, which should reject these uses
        __enter__ = UnsupportedMethod(f"`with app.running()` lacks `async`: {_START_REMEDIES}")
        __exit__ = __enter__

        def __await__(self):
            raise TypeError(f"app.running() is entered, not awaited: {_START_REMEDIES}")

        def __getattr__(self, name):
            raise AttributeError(
                f"app.running() has no attribute {name!r}, because it is not the app and has not started it: write "
                "`async with app.running():`, and use the app in that block. With subscribe=False, it starts no handler"
            )


def running_context_manager[A, **P](
    method: Callable[Concatenate[A, P], AsyncIterator[A]],
) -> Callable[Concatenate[A, P], Running[A]]:
    """Decorate `App.running` as `asynccontextmanager` would, but return a `Running`, which explains wrong uses."""
    new_context = asynccontextmanager(method)

    @wraps(method)
    def running(app: A, /, *arguments: P.args, **options: P.kwargs) -> Running[A]:
        if arguments and hasattr(arguments[0], "router"):  # a web application has called this as its lifespan
            raise TypeError(_NOT_A_LIFESPAN)
        return Running(partial(new_context, app, *arguments, **options))

    return running


def raise_missing_attribute(app: object, name: str, caller: FrameType) -> object:
    """Raise the error for an attribute that `app` lacks, with a remedy if there is one.

    `caller` is the frame that reads it.
    """
    # Before 0.59, uvicorn reads `__call__` while it loads its application. It would ignore an AttributeError, and then
    # listen. From 0.59 on it reads nothing, so only a callable `App` could warn, and that would break programs.
    if name == "__call__" and caller.f_globals.get("__name__") == "uvicorn.config":
        raise RuntimeError(NOT_A_WEB_APP)
    for names, remedy in _REMEDIES_BY_METHOD.items():
        if name in names.split() and not hasattr(type(app), name):
            raise AttributeError(f"an App has no attribute {name!r}: {remedy}")
    # The ordinary lookup raises Python's own error again, or that of a property which has failed.
    return object.__getattribute__(app, name)
