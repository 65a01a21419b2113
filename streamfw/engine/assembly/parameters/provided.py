"""Calls a handler within its providers (extra ``depends``).

fast-depends goes through the providers and validates their values. It sees each as an async function that calls
`_Run.provide`, because it does not know the markers of FastAPI, and skips the cleanup of a plain generator after a
cancellation. For a `def` handler all that runs in its thread, which has its transaction, and sends each async step to
the event loop.
"""

from __future__ import annotations

import asyncio
import inspect
import types
from collections.abc import Awaitable, Callable, Generator, Hashable, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from contextvars import Context, copy_context
from functools import partial
from itertools import count
from typing import Any

import anyio.from_thread
import fast_depends
from fast_depends.core import build_call_model
from fast_depends.use import SerializerCls

from streamfw.brokerkit.store.host import in_handler_thread
from streamfw.engine.runtime.calling.second_look import look, look_from_thread
from streamfw.outcome.asking import in_providers
from streamfw.util.functions import function_of, is_async
from streamfw.util.signatures import signature_of

from .providers import Fresh, Provider


def provided(handler: Callable[..., Any], needs: Mapping[str, Provider]) -> Callable[..., Any]:
    """Return a function like `handler`, whose keywords also have the values that its providers ask for. `needs` has
    the providers by parameter. Those whose name begins with a digit have none."""
    numbers = count()
    stand_ins = dict[Hashable, Callable[..., Any]]()

    def stand_in(needs: Mapping[str, Provider], call: Callable[[_Run, dict[str, Any]], Awaitable[Any]]) -> Any:
        names = {f"value{next(numbers)}": name for name in needs}  # fast-depends passes equal names on to others
        parameters = [inspect.Parameter("run", inspect.Parameter.KEYWORD_ONLY)]
        for name, one in zip(names, needs.values(), strict=True):
            function = stand_in(one.needs, partial(_Run.provide, provider=one))
            cached = False
            if not one.of_fastapi and one.marker.use_cache:  # FastAPI calls what a cached provider needs again
                function = stand_ins.setdefault(_key(one), function)
                cached = True
            marker = fast_depends.Depends(function, use_cache=cached, cast=_is_validated(one))
            kind = one.kind if _is_validated(one) else Any
            parameters.append(inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=marker, annotation=kind))

        async def solved(run: _Run, **values: object) -> Any:
            return await call(run, {names[name]: value for name, value in values.items()})

        vars(solved)["__signature__"] = inspect.Signature(parameters)
        return solved

    async def invoke(run: _Run, values: dict[str, Any]) -> Any:
        arguments = {name: value for name, value in (run.values | values).items() if name in own}
        if run.in_handler_thread:
            look_from_thread()
            return handler(**arguments)
        look()
        return await handler(**arguments)

    async def call(run: _Run) -> Any:
        scope = AsyncExitStack()
        await scope.enter_async_context(run.outer)
        await scope.enter_async_context(run.inner)
        return await in_providers(scope, lambda _: model.asolve(run=run, stack=run.outer, cache_dependencies={}))

    own = set(signature_of(handler).parameters)
    validates = any(_is_validated(one) for need in needs.values() for one in need.walk())
    serializer = SerializerCls if validates else None
    root = stand_in(needs, invoke)
    model: Any = build_call_model(root, dependency_provider=fast_depends.Provider(), serializer_cls=serializer)
    if is_async(handler):
        return lambda **values: call(_Run(values, False))
    return lambda **values: _in_this_thread(call(_Run(values, True)))


def _is_validated(provider: Provider) -> bool:
    """FastStream converts a value to the type of its parameter. The fake of a test may have any type."""
    known = provider.kind is not inspect.Parameter.empty and not isinstance(provider.kind, str)
    return known and not provider.of_fastapi and provider.marker.cast and provider.call is provider.original


def _key(provider: Provider) -> Hashable:
    original = provider.original
    return original if isinstance(original, Hashable) else id(original), _is_inner(provider)


def _is_inner(provider: Provider) -> bool:
    return getattr(provider.marker, "scope", None) == "function"


class _Run:
    """The providers of one message. Those of FastAPI's ``scope="function"`` are in `inner`, and end first."""

    def __init__(self, values: dict[str, Any], in_handler_thread: bool) -> None:
        self.values = values
        self.in_handler_thread = in_handler_thread
        self.outer = AsyncExitStack()
        self.inner = AsyncExitStack()
        self._cache: dict[Hashable, object] = {}

    async def provide(self, needed: dict[str, Any], provider: Provider) -> object:
        key = _key(provider)
        if provider.marker.use_cache and key in self._cache:
            return self._cache[key]
        asked = {parameter: self.values[name] for parameter, name in provider.values.items()}
        asked = {parameter: one.make() if type(one) is Fresh else one for parameter, one in asked.items()}
        value = await self._value(provider, partial(provider.call, **asked, **needed))
        if provider.marker.use_cache or provider.of_fastapi:
            self._cache.setdefault(key, value)
        return value

    async def _value(self, provider: Provider, call: Callable[[], Any]) -> object:
        stack = self.inner if _is_inner(provider) else self.outer
        context = copy_context()
        functions = function_of(provider.call), inspect.unwrap(function_of(provider.call))
        if any(map(inspect.isasyncgenfunction, functions)):
            made = call()  # a context manager already, under its decorator
            manager = asynccontextmanager(lambda: made)() if inspect.isasyncgen(made) else made
            value = await self._awaited(manager.__aenter__())
            stack.push_async_exit(lambda *error: self._awaited(manager.__aexit__(*error)))
            return value
        if any(map(inspect.isgeneratorfunction, functions)):
            # A cancellation may come while it is entered.
            made = call()
            entered = ExitStack()
            manager = contextmanager(lambda: made)() if inspect.isgenerator(made) else made
            stack.push_async_exit(partial(self._blocking, context, entered.__exit__))
            return await self._blocking(context, entered.enter_context, manager)
        if any(map(inspect.iscoroutinefunction, functions)):
            return await self._awaited(call())
        return await self._blocking(context, call)

    def _awaited(self, step: Awaitable[Any]) -> Awaitable[Any]:
        return _handed_over(step) if self.in_handler_thread else step

    async def _blocking(self, context: Context, function: Callable[..., Any], *arguments: object) -> Any:
        def call() -> object:
            try:
                return context.run(function, *arguments)
            except StopIteration as error:  # a future cannot take it
                raise RuntimeError("a provider raised StopIteration") from error

        return function(*arguments) if self.in_handler_thread else await in_handler_thread(call)


@types.coroutine
def _handed_over(step: Awaitable[Any]) -> Generator[Any, Any, Any]:
    return (yield step)


def _in_this_thread(work: Any) -> Any:
    """Run a coroutine, and the steps that it hands over in the event loop. All have one context."""
    context = copy_context()
    resume = work.send
    value = None

    async def in_loop(step: Any) -> object:
        return await asyncio.create_task(step, context=context)

    while True:
        try:
            step = context.run(resume, value)
        except StopIteration as end:
            return end.value
        try:
            resume = work.send
            value = anyio.from_thread.run(in_loop, step)
        except BaseException as error:
            resume = work.throw
            value = error
