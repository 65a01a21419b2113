"""Warns if a worker process runs more threads than one of Django's connection pools has connections.

Each `def` handler and each Django task runs in a thread, and keeps a pooled connection until it ends. With more threads
than connections, slow handlers make the others fail. `check_pools` is a system check of Django, and `pool_advice` gives
the same warning for a built app.
"""

from collections.abc import Iterator, Mapping

from django.core import checks
from django.db import connections

from streamfw.config.settings import Settings
from streamfw.engine.assembly.built_app import Built
from streamfw.engine.assembly.placement import actual_place
from streamfw.errors import StreamError
from streamfw.private.django import under_django_tests
from streamfw.util.django_setup import has_tasks
from streamfw.util.functions import name_of

_DEFAULT_POOL_SIZE = 4  # `min_size` of psycopg_pool, which is also the limit unless `max_size` is given


def check_pools(**_: object) -> list[checks.CheckMessage]:
    """Return the warnings for a process that runs all queues of ``settings.TASKS``."""
    if not has_tasks() or not _pool_sizes():
        return []
    from .tasks import app

    try:
        worker = app()
        return list(_pool_warnings(worker.build(), worker.settings))
    except StreamError, ExceptionGroup:  # other checks and the worker report it
        return []


def pool_advice(built: Built, settings: Settings) -> list[str]:
    """Return the warnings for an app, with its handlers and ``--only``."""
    return [f"{warning.msg} {warning.hint}" for warning in _pool_warnings(built, settings) if not warning.is_silenced()]


def _pool_warnings(built: Built, settings: Settings) -> Iterator[checks.CheckMessage]:
    # The subscribers whose handlers run in threads. Their workers add up, within the app's limit on threads.
    threaded = [
        subscriber.declaration for subscriber in built.declared() if actual_place(subscriber.declaration) == "thread"
    ]
    threads = min(sum(declaration.workers for declaration in threaded), settings.threads)
    for alias, size in _pool_sizes().items():
        if threads > size:
            shares = ", ".join(
                f"{name_of(declaration.handler).rpartition('.')[2]}: {declaration.workers}" for declaration in threaded
            )
            yield checks.Warning(
                f"A process runs up to {threads} tasks and handlers in threads ({shares}), but the pool of "
                f"settings.DATABASES[{alias!r}] has {size} connections. Each keeps its connection until it ends, so "
                "slow ones make others fail.",
                hint=f"Write 'pool': {{'max_size': {threads}}} in its OPTIONS, or lower 'workers'.",
                id="streamfw.W003",
            )


def _pool_sizes() -> dict[str, int]:
    """Return the most connections of each pool, by database alias. Under tests there are none."""
    sizes: dict[str, int] = {}
    if under_django_tests():
        return sizes
    for alias, database in connections.settings.items():
        if pool := database["OPTIONS"].get("pool"):
            options = pool if isinstance(pool, Mapping) else {}
            size = options.get("max_size") or options.get("min_size", _DEFAULT_POOL_SIZE)
            if isinstance(size, int) and "oracle" not in database["ENGINE"]:  # Oracle's pool has other options
                sizes[alias] = size
    return sizes
