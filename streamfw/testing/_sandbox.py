"""Where messages go under Django's tests, and while a test app runs.

- Inside a test app, all apps publish to its brokers: to the one in the same place, otherwise to that of the name.
  A `TestApp` leaves alone a server that its own app does not name. Outside Django's tests, it takes only the
  publishes of its namesakes.
- Outside, a broker in one of Django's real databases is memory of the process, which nobody reads.
- An app that the test runs itself has memory of its own in the place of such a broker.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import cache, partial
from typing import Any, Final, TypeAlias, cast
from weakref import WeakKeyDictionary

from streamfw.app import App
from streamfw.app.sandbox import Seam
from streamfw.broker import Broker, UnitOfWork
from streamfw.brokerkit.private.django import under_django_tests
from streamfw.config.settings import Settings
from streamfw.contracts.store.sql import SqlStore
from streamfw.contracts.store.transactions import CallerTransactions
from streamfw.engine.publishing.path import PublishPath
from streamfw.engine.publishing.publisher import Publisher
from streamfw.errors import BrokerRefused, NotRunning
from streamfw.jobs import Jobs
from streamfw.memory.broker import MemoryBroker
from streamfw.util.waiting import run_in, start_thread

from ._databases import Named, is_elsewhere, named_brokers
from ._guests import Host, Place, in_loop
from ._kept_records import KeptRecords
from ._lent import NAMED, given_to
from ._memory import StandIn

logger = logging.getLogger("streamfw")
_TO_MEMORY: Final = 'to keep the messages of tests in memory, set STREAMFW = {"in_tests": "memory"}'
_LONGEST_BLOCK: Final = 10.0  # seconds
_Find: TypeAlias = Callable[[], Coroutine[None, None, PublishPath]]


def _is_replaced(app: App, named: Named) -> bool:
    if not under_django_tests():
        return False
    return named.real or (named.is_other_server and app._read()[0].in_tests == "memory")


class _Instead(StandIn):
    """Memory in the place of a broker that tests must not reach."""

    def __init__(self, app: App, name: str, named: Named) -> None:
        super().__init__(name, None, None, given_to(app, name).routes)
        self._app = app
        self._named = named

    def describe(self) -> str:
        return f"memory:// (in the place of {self.name!r}, because Django's tests run)"

    def caller_transaction(self, connection: object) -> UnitOfWork:
        """A `Publisher` with ``using=`` comes here although its app does not run."""
        if self._connection is not None and not self._connection.closed:
            return super().caller_transaction(connection)
        broker = sandbox().broker_for(self._app, self.name, self._named)
        return CallerTransactions.of(broker).caller_transaction(connection)


class _Outside(Host):
    """The memory of the process during one test."""

    def __init__(self, before: _Outside | None) -> None:
        super().__init__(_loop_in_thread() if before is None else before.loop)
        vars(self.loop)["host"] = self  # otherwise the end of the process destroys its tasks, with a traceback
        self._cleared = None if before is None else asyncio.run_coroutine_threadsafe(before.close(), self.loop)
        self.test = _current_test()
        self.records: KeptRecords = KeptRecords(None if before is None else before.records)
        self._places: dict[str, Place] = {}

    async def dismiss(self, app: App) -> None:
        await self._earlier_ended()
        await super().dismiss(app)

    async def copy_of(self, app: App) -> App:
        await self._earlier_ended()
        return await super().copy_of(app)

    async def _earlier_ended(self) -> None:
        """The copies of the test before use the same components."""
        if self._cleared is not None:
            await asyncio.shield(asyncio.wrap_future(self._cleared))

    def place_for(self, app: App, name: str, named: Named) -> Place | None:
        if not _is_replaced(app, named):
            return None
        key = _key_of(name, named)
        if key not in self._places:
            broker = _Instead(app, name, named)
            broker.store.jobs = self.records.table(key)
            self._places[key] = Place(broker, broker.new_connection())
            broker.store.enter()
        return self._places[key]

    def names(self) -> set[str]:
        """Return the names to which this test has published."""
        brokers = [place.broker for place in list(self._places.values())]
        return {name for broker in brokers if isinstance(broker, StandIn) for name in list(broker.store.topics)}


def _key_of(name: str, named: Named) -> str:
    return f"broker {name}" if named.alias is None else f"database {named.alias}"


def _current_test() -> tuple[object, str]:
    """Return what tells tests apart. Django gives each test a new ``mail.outbox``."""
    outbox = getattr(sys.modules.get("django.core.mail"), "outbox", None)
    return outbox, os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0]


class _Inside(Host):
    """The brokers of a running test app. `in_tests` holds for the apps that lack this setting."""

    def __init__(self, app: App, in_tests: str) -> None:
        super().__init__(asyncio.get_running_loop(), app.settings.name)
        self._app = app
        self._named = NAMED[app]
        self._in_tests = in_tests

    def takes(self, app: App) -> bool:
        """Return whether it replaces a broker of `app`. Thread-safe."""
        if self.running_copy(app) is not None:
            return True
        return any(self._own_for(app, name, one) or _is_replaced(app, one) for name, one in named_brokers(app).items())

    def place_for(self, app: App, name: str, named: Named) -> Place | None:
        if (own := self._own_for(app, name, named)) is not None:
            return Place(self._app.broker(own), self._app.connection(own))
        return Place(_Instead(app, name, named), None) if _is_replaced(app, named) else None

    def _own_for(self, app: App, name: str, named: Named) -> str | None:
        """Return the name of its broker that stands for a broker of `app`, or None."""
        alike = [each for each, one in self._named.items() if named.location and one.location == named.location]
        if alike:
            return name if name in alike else alike[0]
        broker = self._app.build().brokers.get(name)
        if broker is None:
            return None
        if not named.is_other_server:
            return name
        is_kept = (app._read()[0].in_tests or self._in_tests) == "live"
        return name if isinstance(broker, MemoryBroker) and not is_kept else None


class _ForNamesakes(_Inside):
    """The brokers of a `TestApp` outside Django's tests, for the apps that only publish in the name of its app."""

    def __init__(self, app: App) -> None:
        super().__init__(app, "memory")

    def takes(self, app: App) -> bool:
        if app._handlers or app._current is not None or app._on_connect is not None:
            return False
        settings, _ = app._read()
        is_namesake = settings.name == self._name and settings.name != Settings().name  # unnamed apps are unrelated
        return is_namesake and settings.in_tests != "live" and super().takes(app)

    def has_bound(self, publisher: Publisher[object]) -> bool:
        """Return whether the app under test uses this publisher too, so that it publishes here already."""
        return publisher._publish_path in self._app.build().publish_paths.values()

    def require_free_loop(self) -> None:
        """Raise `NotRunning` if the test blocks its event loop while another thread publishes. Both would hang."""
        if self.loop is asyncio._get_running_loop():
            return
        has_answered = threading.Event()
        self.loop.call_soon_threadsafe(has_answered.set)
        if not has_answered.wait(_LONGEST_BLOCK):
            raise NotRunning(
                f"a TestApp takes the messages of app {self._name!r}, but its event loop is blocked, as under "
                "TestClient: use httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url='http://test'), or a "
                "SyncTestApp"
            )


class _Elsewhere:
    """Stands for the `PublishPath` of an app in `loop`, which `find` returns there."""

    def __init__(self, loop: asyncio.AbstractEventLoop, find: _Find, joins: bool) -> None:
        self._loop = loop
        self._find = find
        self._joins = joins

    def __getattr__(self, method: str) -> Callable[..., Awaitable[object]]:
        async def call(*arguments: object, **options: object) -> object:
            path = await in_loop(self._loop, self._find())
            work = getattr(path, method)(*arguments, **options)
            return await (work if self._joins else in_loop(self._loop, work))  # a transaction stays with its caller

        return call


class _Sandbox:
    """Implements `streamfw.app.sandbox.Sandbox` for one process."""

    def __init__(self) -> None:
        self.hosts: list[_Inside] = []
        self.for_namesakes: list[_ForNamesakes] = []
        self._outside: _Outside | None = None
        self._examined: WeakKeyDictionary[Broker, None] = WeakKeyDictionary()
        self._warned = False
        self._lock = threading.Lock()

    def stand_ins(self, app: App) -> Mapping[str, Broker]:
        if not under_django_tests():
            return {}
        return {name: _Instead(app, name, one) for name, one in named_brokers(app).items() if _is_replaced(app, one)}

    def path_for(self, app: App, broker: str, name: str, joins: bool) -> PublishPath | None:
        host = self._host_for(app, publishes_only=False)
        built = app._built
        loop: asyncio.AbstractEventLoop | None
        if host is not None:
            loop = host.loop
        else:
            if joins:
                self._guard_joins(app)
            else:
                self._warn_of_server(app, broker)
            loop = None if built is None else built.offload.loop
            if loop is None or joins or loop is asyncio._get_running_loop():
                return None

        async def find() -> PublishPath:
            return (app if host is None else await host.copy_of(app))._publish_path(broker, name)

        return cast(PublishPath, _Elsewhere(loop, find, joins))

    def copy_for(self, app: App, publishes_only: bool) -> App | None:
        host = self._host_for(app, publishes_only)
        if host is None:
            self._guard_joins(app)
            return None
        return host.running_copy(app) or run_in(host.loop, host.copy_of(app))

    def broker_for(self, app: App, name: str, named: Named) -> Broker:
        """Return the connected broker that takes the messages for one of `stand_ins` now."""

        async def ask(host: Host) -> Place | None:
            return host.place_for(app, name, named)

        for host in (*self.hosts[-1:], self._outside_now()):
            if host.loop is asyncio._get_running_loop():
                place = host.place_for(app, name, named)
            else:
                place = run_in(host.loop, ask(host))
            if place is not None and place.connection is not None:
                return place.broker
        raise AssertionError("outside, each replaced broker has a place")

    def names_outside(self) -> set[str]:
        """Return the names to which the running test has published in memory, outside of a test app."""
        return set() if self._outside is None else self._outside_now().names()

    async def before_run(self, app: App) -> None:
        for host in filter(None, (self._outside, *self.hosts)):
            await in_loop(host.loop, host.dismiss(app))
        for host in self.for_namesakes:
            if host.running_copy(app) is not None:  # otherwise the test may block that loop
                host.require_free_loop()
                await in_loop(host.loop, host.dismiss(app))

    async def leave_outside(self) -> None:
        """End the copies outside, so that no component has an older run than those in a test app."""
        if self._outside is not None:
            await in_loop(self._outside.loop, self._outside.close())

    @contextmanager
    def sharing_records(self, app: App) -> Generator[None, None, None]:
        """Let a test read the same jobs inside the test app of `app` and outside."""
        with ExitStack() as stack:
            for name, named in NAMED[app].items():
                if _is_replaced(app, named) and isinstance(broker := app.broker(name), StandIn):
                    stack.enter_context(self._outside_now().records.shared(_key_of(name, named), broker.store.jobs))
            yield

    def _host_for(self, app: App, publishes_only: bool) -> Host | None:
        if app._on_connect is not None:  # it is in a test app, or a copy
            return None
        app._refresh()
        inside = next((host for host in self.hosts[-1:] if host.takes(app)), None)
        if app._current is not None and app._under_tests == under_django_tests():
            has_handlers = any(not one.internal for one in app.build().declared())
            return None if has_handlers else inside
        if inside is not None:
            return inside
        if not under_django_tests():
            return self._test_app_of_namesake(app)
        is_guest = self._outside is not None and self._outside.running_copy(app) is not None
        return self._outside_now() if publishes_only or is_guest or self.stand_ins(app) else None

    def _test_app_of_namesake(self, app: App) -> Host | None:
        for host in reversed(self.for_namesakes):
            if host.takes(app):
                host.require_free_loop()
                return host
        return None

    def path_of_publisher(self, publisher: Publisher[object]) -> PublishPath | None:
        """Return the path into a `TestApp`, if `publisher` belongs to one of its namesakes and to no running app."""
        if self.hosts or any(host.has_bound(publisher) for host in self.for_namesakes):
            return None
        owners = [app for app in list(Seam.with_publishers) if isinstance(app, App) and publisher in app._publishers]
        if any(app._current is not None for app in owners):
            return None
        for app in owners:
            if self._test_app_of_namesake(app) is not None:
                return self.path_for(app, publisher.broker, publisher.name, joins=False)
        return None

    def _outside_now(self) -> _Outside:
        """Return new memory for each test, so that no unique message of an earlier one is in the way."""
        before = self._outside
        outbox, test = _current_test()
        if before is not None and before.test[0] is outbox and before.test[1] == test:
            return before
        with self._lock:
            if self._outside is before:
                self._outside = _Outside(before)
        assert self._outside is not None
        return self._outside

    def _guard_joins(self, app: App) -> None:
        """Let `_join` answer ``using=`` for the databases of `app`."""
        if app in NAMED or not under_django_tests():
            return
        for name, broker in app.build().brokers.items():
            if broker.offers(SqlStore) and "caller_transaction" not in vars(broker):
                own = CallerTransactions.of(broker).caller_transaction
                vars(broker)["caller_transaction"] = partial(self._join, app, name, broker.address(), own)

    def _join(self, app: App, name: str, address: str, own: Callable[[object], UnitOfWork], caller: Any) -> UnitOfWork:
        """Return memory if `caller` is Django's, and not in the database at `address`. Then the settings of the tests
        have replaced ``DATABASES``, and the broker is in the real one."""
        if not hasattr(caller, "vendor") or not under_django_tests() or app._read()[0].in_tests == "live":
            return own(caller)
        if not is_elsewhere(address, caller.settings_dict):
            return own(caller)
        problem = f"broker {name!r} ({address}) is not in Django's test database"
        if any(isinstance(one, Jobs) for one in app._components):  # they would keep their records there
            raise BrokerRefused(f"using=: {problem}: {_TO_MEMORY}, or name the broker django://")
        self._warn(app, f"{problem}, so a publish with using= goes to memory. Other publishes of tests reach it")
        broker = self.broker_for(app, name, Named(address, {}, alias=caller.alias, real=True))
        return CallerTransactions.of(broker).caller_transaction(caller)

    def _warn_of_server(self, app: App, name: str) -> None:
        broker = None if app._built is None else app._built.brokers.get(name)
        if self._warned or broker is None or broker in self._examined or not under_django_tests():
            return
        if app in NAMED or name in app._borrowed:
            return
        self._examined[broker] = None
        if named_brokers(app)[name].is_other_server:
            self._warn(app, f"a test publishes to broker {name!r} ({broker.describe()}), which no test app replaces")

    def _warn(self, app: App, what: str) -> None:
        if app.settings.in_tests is None and not self._warned:
            self._warned = True
            logger.warning('%s: %s; "in_tests": "live" keeps this server and ends this warning', what, _TO_MEMORY)


def _loop_in_thread() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    start_thread(loop.run_forever)
    return loop


@cache
def _sandbox_of(process: int) -> _Sandbox:
    return _Sandbox()


def sandbox() -> _Sandbox:
    """Return the sandbox of this process. A forked one lacks the threads of its parent's."""
    return _sandbox_of(os.getpid())


@asynccontextmanager
async def hosting(app: App, always: bool) -> AsyncGenerator[None, None]:
    """Let all apps publish to the brokers of `app`, which runs in a test app: under Django's tests, or `always`.
    Otherwise only its namesakes do."""
    if not always and not under_django_tests():
        async with _hosting_namesakes(app):
            yield
        return
    host = _Inside(app, "memory" if always else "live")
    hosts = sandbox().hosts
    await sandbox().leave_outside()
    hosts.append(host)
    Seam.hosts += 1
    try:
        with sandbox().sharing_records(app):
            yield
    finally:
        Seam.hosts -= 1
        hosts.remove(host)
        await host.close()


@asynccontextmanager
async def _hosting_namesakes(app: App) -> AsyncGenerator[None, None]:
    host = _ForNamesakes(app)
    hosts = sandbox().for_namesakes
    hosts.append(host)
    Seam.hosts += 1
    Publisher._path_in_tests = sandbox().path_of_publisher
    try:
        yield
    finally:
        Seam.hosts -= 1
        hosts.remove(host)
        if not hosts:
            Publisher._path_in_tests = None
        await host.close()
