"""The real queue: a client that publishes and operates, and a worker that can be started and stopped."""

import asyncio
import secrets
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from urllib.parse import urlsplit

from streamfw import App, DeadLetter, Limit, Message, Retry
from streamfw.administration import Administration
from streamfw.administration.depths import Place
from streamfw.administration.pausing import pause_database_of
from streamfw.administration.stored_reports import merge_reports
from streamfw.app.places import set_declarations
from streamfw.brokerkit.pauses import pause_of
from streamfw.cli.status import _for_json, _read_queue_facts
from streamfw.dashboard.process_watcher import ThisProcess
from streamfw.jobs import Finished, Jobs
from tests.generated.guarantees.forms import FORMS
from tests.generated.guarantees.service import BESIDE, broker_beside
from tests.services._kafka_admin import delete_topics

LONG = 880.0  # seconds of a pause or a delay that no history outlasts; above the lease, so that tables store it
SHORT = 0.05  # seconds of a delay that a step waits for
LIMIT = 2
SHARED_LIMIT = 4  # even shares would leave a part of it unused


class Outage(Exception):
    pass


class Hopeless(Exception):
    pass


@dataclass(frozen=True)
class Setup:
    """What one history runs on. `limited`: the subscriber has a `Limit`. `jobs`: its messages have records.
    `replica`: a second app with one worker runs beside the first, and the limit holds for both. `impatient`: a drain
    cancels the handlers. `transactional`: they run in a transaction."""

    cell: str
    limited: bool
    jobs: bool
    replica: bool = False
    impatient: bool = False
    transactional: bool = False

    @property
    def form(self):
        return FORMS[self.cell.partition("-")[0]]

    @property
    def limit(self):
        if self.replica:
            return Limit(SHARED_LIMIT)
        if self.limited:
            return Limit(LIMIT, each_process=True)
        return None

    @property
    def ordered(self):
        return self.cell.endswith("-key")


class World:
    """`events` has what handlers did: ("begin", id, attempt, act), ("end", id, state), ("interrupt", id), or
    ("finished", set's id, cancelled)."""

    def __init__(self, setup, site):
        self.setup = setup
        name = f"q{secrets.token_hex(5)}"
        self.site = replace(site, name=name, directory=site.directory / name)
        self.site.directory.mkdir()
        self.name = self.site.name
        self.group = f"main_{self.name}"
        self._seen = set()
        self.events = []
        self.worker = None
        self.replica = None
        self.replica_state = None  # working, paused or draining
        self.seen_with = {}  # the headers of each message at its last delivery
        self._leaving = None
        self._beside = AsyncExitStack()
        self._gates = {}
        self._draining = False
        self._running = AsyncExitStack()
        self._client = AsyncExitStack()
        self.client, self.jobs = self._app(workers=0)
        self.built = built = self._app(workers=8)[0].build()
        (self.subscription,) = [one.subscription for one in built.subscribers if one.subscription.group == self.group]
        self._place = Place(built.brokers["default"], [self.subscription])
        set_declarations([self._place], self.name, built)

    def _app(self, workers):
        form = self.setup.form
        brokers = form.brokers(self.site)
        store = form.app_store
        if self.setup.jobs and store is None and form.server in ("kafka", "rabbit", "redis", "nats"):
            store = BESIDE
            brokers[BESIDE] = broker_beside(self.site)
        self.has_store = store is not None
        drain = SHORT if self.setup.impatient else 120
        app = App(name=self.name, brokers=brokers, store=store, watchdog=None, drain_timeout=drain)
        jobs = None
        if self.setup.jobs:
            jobs = Jobs(self.name)
            app.add_component(jobs)
        if workers:
            self._subscribe(app, workers)
        return app, jobs

    def _subscribe(self, app, workers):
        async def handle(act: str, message: Message) -> None:
            self.seen_with[message.message_id] = message.headers
            await self._handle(message.message_id, message.attempt, act)

        async def finish(finished: Finished[None]) -> None:
            self.events.append(("finished", finished.id, finished.cancelled))

        options = {
            "group": self.group,
            "workers": workers,
            "attempts": 2,
            "expired": DeadLetter,
            "dead_letter": f"{self.name}.dead",
            "on_error": {Outage: Retry(after=LONG), Hopeless: DeadLetter},
        }
        if self.setup.ordered:
            options["ordered_by"] = "key"
        if self.setup.transactional:
            options["transactional"] = True
        if self.setup.limit is not None:
            options["limit"] = self.setup.limit
        app.subscriber(self.setup.form.source(self.site, "main", 600.0), **options)(handle)
        if self.setup.jobs:
            app.subscriber(f"{self.name}.then", group=f"then_{self.name}")(finish)

    async def _handle(self, id, attempt, act):
        if id in self._seen:
            act = "pass"
        self._seen.add(id)
        self.events.append(("begin", id, attempt, act))
        if act == "hold" and not self._draining:
            self._gates[id] = asyncio.Event()
            try:
                await self._gates[id].wait()
            except asyncio.CancelledError:
                self.events.append(("interrupt", id) if self._draining else ("end", id, "cancelled"))
                raise
        if act == "fail":
            self.events.append(("end", id, "retrying"))
            raise Outage("the kettle is away")
        if act == "reject":
            self.events.append(("end", id, "dead"))
            raise Hopeless("no such order")
        self.events.append(("end", id, "done"))

    # -- life cycle

    async def open(self):
        await self.start()
        await self.stop()
        await self._client.enter_async_context(self.client.running(on_failure=self._failed))
        if self.setup.limited:  # as the dashboard does; short queues have the same numbers
            Administration.of(self.connection).allow_estimates()

    async def start(self):
        self.worker, _ = self._app(workers=8)
        await self._running.enter_async_context(self.worker.running(on_failure=self._failed))
        if self.setup.replica:
            self.replica, _ = self._app(workers=1)
            await self._beside.enter_async_context(self.replica.running(on_failure=self._failed))
            self.replica_state = "working"

    def retire_replica(self, state):
        """Let the replica pause or drain. That lasts as long as one of its handlers is held."""
        self.replica_state = state
        self._leaving = asyncio.create_task(
            self.replica.pause("handle") if state == "paused" else self._beside.aclose()
        )

    async def stop(self):
        self._draining = True
        for id in () if self.setup.impatient else self._gates:
            self.let_end(id)
        if self._leaving is not None:
            await self._leaving
        await self._beside.aclose()
        await self._running.aclose()
        self._leaving = None
        self._draining = False
        self.worker = None

    async def close(self):
        await self.stop()
        await self._client.aclose()
        if self.setup.form.server == "kafka":  # its status reads every topic
            await delete_topics(urlsplit(self.site.url).netloc, self.name)

    def let_end(self, id):
        self._gates[id].set()

    def _failed(self, error):
        self.events.append(("crash", error))

    # -- what an operator sees

    @property
    def connection(self):
        return self.client.connection()

    async def status(self, with_processes=False, place=None):
        """Return the rows of `streamfw status --app`, by name and group. `with_processes`: as with `--process`."""
        apps = [app for app in (self.worker, self.replica) if with_processes and app is not None]
        reports = [report for app in apps for report in await ThisProcess(app).reports()]
        processes = merge_reports({"here": reports}, ())
        found = await _read_queue_facts(self.connection, place or self._place, True)
        return {(one.depth.name, one.depth.group): _for_json(one.diagnose(processes, processes)) for one in found}

    async def status_of_next_release(self, subscribes_to):
        """Return the row of the queue for a release whose subscriber has another name, or is gone if that is None."""
        app = App(name=self.group, brokers=self.setup.form.brokers(self.site))

        async def renamed(act: str) -> None: ...

        if subscribes_to is not None:
            app.subscriber(subscribes_to)(renamed)
        built = app.build()
        place = Place(built.brokers["default"], [one.subscription for one in built.subscribers if not one.internal])
        set_declarations([place], self.group, built)
        return (await self.status(place=place)).get((self.subscription.name, self.group))

    def pause_arguments(self):
        """Return what `streamfw pause --app` would act on, or None if no broker of the app keeps pauses."""
        brokers = self.built.brokers
        keeper = pause_database_of("default", brokers, self.client.settings.store)
        if keeper is None:
            return None
        pause = pause_of(self.subscription, "default", brokers["default"])
        return self.client.connection(keeper), {pause: self.subscription}

    async def delayed_in_outbox(self):
        store = self.client.connection(self.setup.form.app_store or BESIDE)
        return sum(one.delayed for one in await Administration.of(store).queues() if one.name.startswith("outbox."))

    async def letters(self):
        return await Administration.of(self.connection).dead_letters(f"{self.name}.dead")

    def diagnosis(self):
        (found,) = [one for one in self.worker.snapshot().subscribers if one.subscription.group == self.group]
        return found.diagnosis

    def metrics(self):
        found = [one for one in self.worker.metrics() if one.labels.get("group") == self.group]
        return {one.name.removeprefix("streamfw_"): one for one in found}
