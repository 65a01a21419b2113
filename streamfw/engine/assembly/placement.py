"""Placement of handlers, and the parameters that they can have there.

    async def                      in the event loop
    def                            in a thread
    def, run_in="process"          in a process of its own

Mistakes are found at build, as sentences for `App.build`.
"""

from __future__ import annotations

import inspect
import pickle
import sys
from collections.abc import Callable, Iterator, Mapping
from numbers import Real
from typing import Any

from streamfw.brokerkit.private.django import under_django_tests
from streamfw.brokerkit.store.host import HOST
from streamfw.codec import Codec
from streamfw.config.settings import Settings
from streamfw.engine.publishing.publisher import Publisher
from streamfw.engine.publishing.sync_publisher import SyncPublisher
from streamfw.engine.runtime.calling.second_look import looking_from_thread
from streamfw.engine.runtime.offload.dispatch import Offload
from streamfw.engine.runtime.offload.target import Target
from streamfw.message import Message
from streamfw.orm.base import on_loan
from streamfw.util.advice import as_seconds
from streamfw.util.functions import Place, is_async, place_of
from streamfw.util.signatures import signature_of
from streamfw.vocabulary.declaration import Declaration

from .compiled import Compiled


def offload_mistakes(given: Mapping[str, object]) -> Iterator[tuple[str, str]]:
    """Return the mistakes in an app's options for threads, processes, the watchdog, stalls and the drain."""
    for option in ("threads", "processes"):
        most = given.get(option, 1)
        if not isinstance(most, int) or isinstance(most, bool) or most < 1:
            yield option, f"{most!r} is not a whole number above zero"
    for option in ("watchdog", "stall_timeout"):
        seconds = given.get(option)
        if seconds is not None and (not isinstance(seconds, int | float) or not 0 <= seconds < 10**9):
            yield option, f"{seconds!r} is no number of seconds{as_seconds(seconds)}"
    drain_timeout = given.get("drain_timeout", 0)
    if not isinstance(drain_timeout, Real):
        yield "drain_timeout", f"{drain_timeout!r} is no number of seconds{as_seconds(drain_timeout)}"


def placement_mistakes(d: Declaration, is_transactional: bool, codec: Codec, settings: Settings) -> Iterator[str]:
    """Return the mistakes in where the handler of `d` runs."""
    place = place_of(d.handler, d.run_in)
    if d.jobs_per_process is not None and place != "process":
        yield 'jobs_per_process: it replaces child processes, so it needs a `def` function with run_in="process"'
    if place == "loop":
        if d.run_in is not None:
            yield f"run_in={d.run_in!r} is for a `def` function; this one is `async def`, and runs in the event loop"
        return
    yield from _no_plain_function(d.handler)
    if is_transactional and place == "process":
        yield (
            "transactional=True needs an `async def` handler, or a `def` handler in a thread: the transaction's "
            "connection stays with the app, and this one runs in a process"
        )
    limit = settings.threads if place == "thread" else settings.processes
    if isinstance(limit, int) and isinstance(d.workers, int) and d.workers > limit:
        option = "threads" if place == "thread" else "processes"
        yield (
            f"workers: {d.workers} are more than the {limit} {option} that the app may have: raise {option}= of the "
            f"App (or `{option}` in the configuration), or ask for fewer workers"
        )
    if place == "process":
        yield from _process_mistakes(d.handler, codec)


def _no_plain_function(handler: Callable[..., Any]) -> Iterator[str]:
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        yield "a handler is an `async def` function or a plain `def`; this one is a generator, and would never run"
    elif is_async(inspect.unwrap(handler)):
        yield (
            "it is a plain function around an `async def` one, so nobody would await that: let the decorator's own "
            "function be `async def`"
        )


def _process_mistakes(handler: Callable[..., Any], codec: Codec) -> Iterator[str]:
    if sys.platform == "win32":
        yield 'run_in="process": not on Windows'
    if (mistake := import_mistake(handler)) is not None:
        yield f'run_in="process": a process finds its handler by importing it, and {mistake}'
    try:
        pickle.dumps(codec)
    except Exception as error:  # pickling may raise anything
        yield f'run_in="process": the body is decoded there, and the codec cannot be pickled: {error}'


def actual_place(d: Declaration) -> Place:
    """Return where the handler of `d` runs. A child process cannot see the transaction of a test. So Django's tests
    get one only where a timeout has to kill it, and other blocking tests get none."""
    place = place_of(d.handler, d.run_in)
    if place != "process":
        return place
    if under_django_tests():
        return "thread" if d.timeout is None else "process"
    return "process" if HOST.get() is None else "thread"


def run_elsewhere(offload: Offload, d: Declaration, codec: Codec, compiled: Compiled, orm: bool) -> None:
    """Run the handler of `d` in a thread or a process, if it belongs there. `orm`: it uses an ORM's transaction."""
    handler = compiled.provided or d.handler
    place = actual_place(d)
    if place == "thread" and compiled.provided is None:
        handler = looking_from_thread(handler)
    if orm:
        handler = on_loan(handler)
    if place == "loop":
        compiled.call_instead(handler)
    elif place == "thread":
        # A shared transaction must not wait for a thread, because all threads may be waiting for its locks.
        compiled.call_instead(offload.in_thread(handler, d.where, limited=d.commit is None))
    else:
        compiled.call_instead(offload.in_process(_target_of(d, codec, compiled), d.workers))


def _target_of(d: Declaration, codec: Codec, compiled: Compiled) -> Target:
    raw = compiled.raw_body
    position = None
    if raw is not None and signature_of(d.handler).parameters[raw].kind is not inspect.Parameter.KEYWORD_ONLY:
        position = list(compiled.arguments).index(raw)
    return Target(
        where=d.where,
        module=d.handler.__module__,
        name=d.handler.__qualname__,
        codec=None if raw is None else codec,
        body=raw,
        position=position,
        jobs_per_process=d.jobs_per_process,
    )


def import_mistake(handler: Callable[..., Any]) -> str | None:
    """Return why another process cannot import `handler`, or None."""
    module = getattr(handler, "__module__", None)
    name = getattr(handler, "__qualname__", None)
    if not module or not name:
        return f"{handler!r} has no name to import"
    if "<lambda>" in name:
        return "a lambda has no name to import: write a function at module level"
    if "<locals>" in name:
        return f"{name} is defined inside a function: move it to module level"
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    if found is not handler:
        return f"{module}.{name} is something else (a decorator above @subscriber, or a method?)"
    if module == "__main__" and not _main_can_be_imported():
        return f"{name} is defined in an interactive session or a package's __main__: move it to a module"
    return None


def _main_can_be_imported() -> bool:
    main = sys.modules["__main__"]
    spec: object = getattr(main, "__spec__", None)
    if spec is None:
        return getattr(main, "__file__", None) is not None
    return not f".{getattr(spec, 'name', '')}".endswith(".__main__")


def parameter_mistake(place: Place, name: str, kind: type, what: str) -> str | None:
    """Return why a handler in `place` cannot have the parameter `name`, or None. `what` is its kind: "publisher",
    "transaction", "state", "injected", "message", or the base class of a session."""
    if what == "publisher":
        return _publisher_mistake(place, name, kind)
    if what in ("AsyncSession", "Session") and (what == "AsyncSession") != (place == "loop"):
        return f"parameter {name!r}: an `async def` handler takes an AsyncSession, and a `def` handler a Session"
    if what == "transaction" and place != "loop":
        return (
            f"parameter {name!r}: a transaction's connection belongs to the event loop; a handler that takes it is "
            "`async def`, and a `def` handler takes a Session of SQLAlchemy"
        )
    if what == "injected" and place == "process":
        return (
            f"parameter {name!r}: what is injected stays in the app's own process; let the handler's module open what "
            "it needs"
        )
    if what == "state" and place == "process":
        return (
            f"parameter {name!r}: what the lifespan yielded stays in the app's own process; let the handler's module "
            "open what it needs"
        )
    return None


def _publisher_mistake(place: Place, name: str, kind: type) -> str | None:
    if place == "process":
        return f"parameter {name!r}: a handler in a process cannot publish; let it return the value, or use a SyncApp"
    if place == "thread" and issubclass(kind, Publisher):
        return f"parameter {name!r}: a `def` handler cannot await a Publisher; take a SyncPublisher"
    if place == "loop" and issubclass(kind, SyncPublisher):
        return (
            f"parameter {name!r}: a SyncPublisher would block the event loop; an `async def` handler takes a Publisher"
        )
    return None


def plain(message: Message) -> Message:
    """Return `message` without its broker's own fields, so that it can be sent to another process."""
    return Message(
        name=message.name,
        body=message.body,
        message_id=message.message_id,
        key=message.key,
        attempt=message.attempt,
        timestamp=message.timestamp,
        raw_headers=message.headers,
    )
