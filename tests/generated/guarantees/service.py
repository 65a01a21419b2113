"""The app of the conformance kit on our forms, with the features that only the tests here need."""

import asyncio
import logging
import os
import signal
import time
from dataclasses import dataclass
from functools import partial
from typing import Annotated

from streamfw import Attempt, Publisher
from streamfw.brokerkit.leases import renewal
from streamfw.jobs import Finished, Jobs
from streamfw.memory.broker import MemoryBroker
from streamfw.testing.conformance import _service
from streamfw.testing.conformance._service import Failure
from streamfw_sqlite import SqliteBroker
from tests.generated.combinations.ledger import MAIN_GROUP, Item

from .forms import FORMS, LONG_SECONDS, Site

BEAT = 0.1  # seconds between two notes of a handler that runs until it is cancelled
BESIDE = "beside"  # a second broker of the app, and the name of its queue


@dataclass(kw_only=True)
class Plan(_service.ProcessPlan):
    """One member of a cell, on one of our forms.

    - `beside`: it has a second broker: "sqlite" with the same handler, or "full", which gets the handler's results.
    - `jobs`: its messages have records. A broker that cannot keep them gets a store.
    - `thread`: its handler is a `def` function.
    - `freezes`: its middleware blocks the event loop at the first message, until the gate opens.
    - `grace`: the seconds for which its claims in a database wait after a long outage, if not the usual ones.
    - `ill`: its handler fails every message.
    - `stall`: its stall timeout. Its sources hang while the file `hang` exists.
    """

    form: str
    site: Site
    beside: str = ""
    jobs: bool = False
    thread: bool = False
    freezes: bool = False
    grace: float | None = None
    ill: bool = False
    stall: float | None = None

    def service(self, ledger=None):
        return Service(self, ledger)


class Service(_service.Service):
    def __init__(self, plan, ledger, **settings):
        form, site, lease = FORMS[plan.form], plan.site, plan.lease
        brokers = form.brokers(site, lease, "static" if plan.static else None)
        if plan.stall:
            if isinstance(brokers["default"], str):
                brokers["default"] = MemoryBroker(site.url)
            self._let_sources_hang(brokers["default"], site.directory / "hang")
        if plan.beside == "full":
            brokers[BESIDE] = MemoryBroker("memory://", max_messages=1, publish_timeout=0.05)
        elif plan.beside:
            brokers[BESIDE] = broker_beside(site, lease)
        store = form.app_store
        if plan.jobs and store is None and form.server in ("kafka", "rabbit", "redis", "nats"):
            store, brokers[BESIDE] = BESIDE, broker_beside(site, lease)
        super().__init__(plan, ledger, brokers=brokers, store=store, stall_timeout=plan.stall, **settings)
        if plan.jobs:
            self.jobs, self.then = Jobs(site.name), f"{site.name}.then"
            self.app.add_component(self.jobs)
        if plan.jobs and plan.groups:
            self.app.subscriber(self.then, group=f"then_{site.name}")(self._merge())
        options = dict(plan.options)
        if plan.freezes:
            options["middleware"] = [self._freeze]
        if plan.form == "rabbit_classic":  # its queue has the name of its group
            options["dead_letter"] = f"{site.name}.dead"
        if plan.beside == "full":
            options["publishes"] = Publisher(BESIDE, broker=BESIDE)
            self.app.subscriber(BESIDE, broker=BESIDE)(self._sink())
        elif plan.beside and plan.groups:
            self.app.subscriber(BESIDE, broker=BESIDE, attempts=options.get("attempts"))(self._handler(MAIN_GROUP))
        if options.get("transactional"):
            self.app.subscriber(f"{site.name}.results", group=f"results_{site.name}")(self._sink())
        for group in plan.groups:
            self.subscribe(form.source(site, group, lease), group, **options)

    async def run(self, stop):
        if self._plan.form != "memory":  # a process of its own
            logging.getLogger("aiokafka").setLevel(logging.CRITICAL)
            if self._plan.grace:
                renewal.grace_of = lambda term: self._plan.grace
        await super().run(stop)

    async def _freeze(self, message, call_next):
        """The event loop does not turn between the suspension and the call, so only the clock can tell of the loss."""
        if not self._ledger.of("frozen"):
            self._record("frozen")
            while not self._is_gate_open():
                time.sleep(0.01)  # noqa: ASYNC251
        try:
            return await call_next(message)
        except Exception:
            return None
        finally:
            self._record("thawed")

    def _handler(self, group):
        handle = super()._handler(group)

        def handle_in_thread(item: Item, attempt: Annotated[int, Attempt]) -> int:
            return asyncio.run(handle(item, attempt))

        if self._plan.thread:
            return handle_in_thread
        return handle

    async def _perform_step(self, step, item):
        if self._plan.ill:
            raise Failure("wrong password")
        match step:
            case "beat":
                while True:
                    await asyncio.sleep(BEAT)
                    self._record("beat")
            case "linger":
                await asyncio.sleep(1)
            case "ambush" if not self._is_gate_open():
                await asyncio.sleep(0.3)  # other handlers have begun by then, if they may
                os.kill(os.getpid(), signal.SIGKILL)
            case "emit" | "spoil":
                await self.app.publish(f"{self._plan.site.name}.results", item.number, key=item.key)
                if step == "spoil":
                    raise Failure("rolled back")
            case _:
                await super()._perform_step(step, item)

    def _merge(self):
        async def merge(finished: Finished[int]) -> None:
            self._record("merged", count=finished.value, text=f"{finished.done} {finished.failed}")

        return merge

    def _sink(self):
        async def sink(number: int) -> None:
            if self._plan.beside == "full":
                await self._wait_for_gate()
            self._record("result", count=number)

        return sink

    def _let_sources_hang(self, broker, hang):
        """Make `fetch` hang as if it had a bug, without a change of anything else."""
        new_connection = broker.new_connection

        async def fetch_or_hang(fetch, limit, max_bytes):
            if hang.exists():
                self._record("hangs")
            while hang.exists():  # noqa: ASYNC110, another process removes it
                await asyncio.sleep(0.05)
            return await fetch(limit, max_bytes)

        async def open_source(opened, subscription):
            source = await opened(subscription)
            source.fetch = partial(fetch_or_hang, source.fetch)
            return source

        def connection_that_hangs():
            connection = new_connection()
            connection.open = partial(open_source, connection.open)
            return connection

        broker.new_connection = connection_that_hangs


def broker_beside(site, lease=LONG_SECONDS):
    return SqliteBroker(f"sqlite:///{site.directory}/beside.db", lease=lease, busy_timeout=120, synchronous="normal")
