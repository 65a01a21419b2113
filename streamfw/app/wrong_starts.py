"""Raises errors with a remedy when an `App` is started or used in a way that only works in other frameworks."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial, wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, ParamSpec, TypeVar

from streamfw.errors.task_methods import explain_task_method
from streamfw.util.refusal import UnsupportedMethod

A = TypeVar("A")
P = ParamSpec("P")
R = TypeVar("R")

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


class Running(Generic[A]):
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
        explain_task_method(error)
        return await self._context.__aexit__(error_type, error, traceback)

    def __call__(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        if hasattr(function, "router"):  # a web application calls its lifespan with itself
            raise TypeError(_NOT_A_LIFESPAN)

        @wraps(function)
        async def while_running(*arguments: P.args, **options: P.kwargs) -> R:
            async with self._new_context():
                return await function(*arguments, **options)

        return while_running

    if not TYPE_CHECKING:
        __enter__ = UnsupportedMethod(f"`with app.running()` lacks `async`: {_START_REMEDIES}")
        __exit__ = __enter__

        def __await__(self):
            raise TypeError(f"app.running() is entered, not awaited: {_START_REMEDIES}")

        def __getattr__(self, name):
            raise AttributeError(
                f"app.running() has no attribute {name!r}, because it is not the app and has not started it: write "
                "`async with app.running():`, and use the app in that block. With subscribe=False, it starts no handler"
            )


def running_context_manager(
    method: Callable[Concatenate[A, P], AsyncIterator[A]],
) -> Callable[Concatenate[A, P], Running[A]]:
    """Decorate `App.running` as `asynccontextmanager` would, but return a `Running`, which explains wrong uses."""
    new_context = asynccontextmanager(method)

    @wraps(method)
    def running(app: A, /, *arguments: P.args, **options: P.kwargs) -> Running[A]:
        if arguments and hasattr(arguments[0], "router"):
            raise TypeError(_NOT_A_LIFESPAN)
        return Running(partial(new_context, app, *arguments, **options))

    return running
