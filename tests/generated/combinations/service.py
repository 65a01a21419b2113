"""The apps of a case, written as a user would write them."""

import asyncio
import hashlib
import itertools
import secrets
import time
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import timedelta
from types import SimpleNamespace
from typing import Annotated, Any

import msgspec
from fast_depends import Depends
from opentelemetry.sdk.trace import TracerProvider

from streamfw import (
    App,
    Backoff,
    Batch,
    DeadLetter,
    Limit,
    Message,
    MessageBatch,
    PartialFailure,
    Router,
    Shared,
    SharedCommit,
    Template,
    UnitConnection,
)
from streamfw.administration import pausing
from streamfw.brokerkit.leases.term import term_of
from streamfw.brokerkit.pauses import pause_of
from streamfw.contracts.store.pauses import PauseStore
from streamfw.inbox import Inbox
from streamfw.jobs import Finished, Jobs
from streamfw.message import DUE
from streamfw.observe.otel import OtelTracer
from streamfw.outbox import Outbox, Tracked
from streamfw.unit_of_work import after_commit
from streamfw_kafka import KafkaBroker, Topic
from streamfw_mysql import MySqlBroker
from streamfw_nats import NatsBroker
from streamfw_postgres import Log, PostgresBroker, PostgresOffsets, Queue, QueueTable, Wal
from streamfw_rabbit import Stream
from streamfw_redis import RedisBroker
from streamfw_sqlite import SqliteBroker

from .child import in_child
from .conduct import fail_if_ill, holds
from .ledger import (
    BAD,
    DRAIN,
    LATE,
    LONG,
    MAIN_GROUP,
    NEW,
    OLD,
    OTHER_GROUP,
    PEER,
    REBALANCE,
    SHORT,
    STALL,
    UNSEEN,
    Failure,
    Hopeless,
    Item,
)
from .oracle import JOBS_PER_PROCESS, PER, RATE, RUNNING
from .orms import handler_with_orm

OPEN = 0.5  # seconds that a slow transaction stays open
WEB = "web"  # the app that only publishes

_HANDLED = ContextVar("handled")
_TRACES = TracerProvider(shutdown_on_exit=False)


async def layer(message, call_next):
    await asyncio.sleep(0)
    return await call_next(message)


def id_or_body(message):
    return message.message_id or hashlib.sha256(message.body).hexdigest()


class Service:
    """One app. Its `role` is a group of the ledger, or `WEB`. `doomed`: it may be killed."""

    def __init__(self, case, site, ledger, role, replica=None, config=OLD, doomed=False):
        self.case, self.site, self.ledger, self.role, self.replica = case, site, ledger, role, replica or role
        self.name = "item" if case.source == "wal" else site.name
        if role == OTHER_GROUP and case.neighbours == "login":
            self.name = f"{site.name}_other"
        self.config, self.group = config, f"{role}{site.name}"
        self.requests, self.effects = f"{site.name}_requests", f"{site.name}_effects"
        self.store = "db" if "db" in site.urls or role == OTHER_GROUP else "default"
        self._has_store = case.store == "db" and role != OTHER_GROUP
        self._db = {} if self._has_store else {"store": "db"}  # for components, which need no name with a store
        self._short = doomed or case.pace == "slow" or case.has("blip", "lost", "silent", "cutoff")
        # The standby may have a lease of the failing key, or of the web app's relay, which its owner has ended since.
        self._short = self._short or (case.has("failover") and (case.event == "failing" or role == WEB))
        # nats.md: the peer starts first, so its lease becomes the consumer's, which also holds for a killed replica.
        self._short = self._short or (case.source == "nats" and case.has("kill") and self.replica == PEER)
        self._lease = SHORT if self._short or case.has("outage") else LONG
        # databases/inbox.md: an app that sets group= keeps its marks under its former name
        self._scope = "default" if (case.change, config, role) == ("name", NEW, MAIN_GROUP) else None
        layers = [layer] if case.layers == "middleware" else []
        tracked = []
        if case.outbox == "tracked" and role != LATE:
            tracked = [Tracked(**self._db, names=[self.name], again=SHORT if case.crashes else LONG)]
        # databases/inbox.md: another client's messages in a queue of RabbitMQ have no id, so they need a key
        self._identity = (
            {"key": id_or_body, "per_name": True} if (case.source, case.publisher) == ("rabbit", "foreign") else {}
        )
        inbox = [self._inbox()] if case.inbox != "none" and role != WEB else []
        has_own = inbox and case.marks != "other"
        if (self._scope or self._identity) and case.requires_inbox and role not in (WEB, OTHER_GROUP) and not has_own:
            database = self._db if case.transaction == "store" else {"store": "default"}
            layers_of_the_app = [Inbox(**database, scope=self._scope, **self._identity)]  # in place of the added one
            layers_of_the_app += inbox if case.inbox_on == "app" else []
        else:
            layers_of_the_app = inbox if case.inbox_on == "app" else []
        self.merges, self._router, self.jobs = f"{site.name}_merges", Router(), None
        if case.jobs != "none" and role in (MAIN_GROUP, WEB):
            self.jobs = Jobs(self.name, **(self._db if case.records_apart else {}))
        self.app = App(
            self._router,
            name=None if (case.change, config) == ("name", OLD) and role in (MAIN_GROUP, WEB) else self.group,
            config=site.aliases(case, config) if role != OTHER_GROUP else None,
            lifespan=self._obeying if role == MAIN_GROUP else None,
            brokers=self._brokers(),
            middleware=[self._noting_attempts] * (case.has("lost") and role == MAIN_GROUP) + layers + layers_of_the_app,
            publish_middleware=layers + tracked,
            outbox=self._outbox(),
            store="db" if self._has_store else None,
            tracer=OtelTracer(_TRACES) if case.layers == "tracing" else None,
            watchdog=None,  # the event loop is shared with other cases
            stall_timeout=STALL,
            drain_timeout=DRAIN if (case.pace, role) == ("slow", MAIN_GROUP) else 120,
            components=[self.jobs] if self.jobs else [],
        )
        self.app.identity = case._asdict(), site.ledger, self.replica
        if role != WEB:
            self._subscribe(inbox if case.inbox_on == "subscriber" else [], tracked)
        elif case.in_kafka:

            @self.app.subscriber(self.effects, group=self.group, dead_letter=None)
            async def effect(item: Item):
                ledger.note("effect", item)

    # -- declaring

    def _brokers(self):
        case, urls = self.case, self.site.urls_of(self.role, self.case, self.config)
        slots = self.role != WEB and "wal" in (case.source, case.outbox)
        poll = 1.0 if case.commits == "slow" else 0.5  # frequent polls would hide a claim that misses a late commit
        options = {"lease": self._lease, "poll": poll, "pool_size": 20, "command_timeout": 60, "connect_timeout": 60}
        if case.source == "advisory" and case.pooler == "transaction":
            options["pool_mode"] = "transaction"  # otherwise only the start could refuse it
        if case.queue == "own" and self.role == WEB:
            options["routes"] = {name: self._source(name) for name in (self.name, self.requests)}
        brokers = {
            name: PostgresBroker(url, auto_migrate=slots, direct_url=self.site.past_pooler.get(name), **options)
            for name, url in urls.items()
            if url.startswith("postgres")
        }
        if self.role == WEB:
            brokers.pop("marks", None)
        if self.role == OTHER_GROUP and case.neighbours == "app":
            return {"db": brokers.get("default"), **brokers, "default": f"memory://other{self.site.name}"}
        others = {name: self._broker(url, options) for name, url in urls.items() if not url.startswith("postgres")}
        return {"default": f"memory://{self.site.name}", **others, **brokers}

    def _broker(self, url, options):
        """Return a broker that is not Postgres."""
        case, lease = self.case, SHORT if self._short else LONG
        if url.startswith("kafka"):
            slow = (case.pace, self.role) == ("slow", MAIN_GROUP)
            return KafkaBroker(
                url,
                create_topics=True,
                partitions=2,
                session_timeout=2 * SHORT if self._short and self.role == MAIN_GROUP else 120,
                rebalance_drain=REBALANCE if slow else 30,
                fetch_wait=0.5,
            )
        if url.startswith("sqlite"):
            return SqliteBroker(url, lease=lease, busy_timeout=120)
        if url.startswith(("mysql", "mariadb")):
            options = {**options, "lease": lease}
            return MySqlBroker(url, form="rowlock" if case.locks_rows else "lease", ssl_mode="disabled", **options)
        if url.startswith("redis"):
            return RedisBroker(url, lease=lease, poll=options["poll"], command_timeout=60)
        if url.startswith("nats"):
            return NatsBroker(url, lease=lease, command_timeout=60, connect_timeout=60)
        return url

    def _inbox(self):
        case = self.case
        own = case.transaction == "own" and (case.on_postgres or case.source == "memory") and self.role != OTHER_GROUP
        if case.source in ("sqlite", "mysql") and case.transaction != "store" and not case.has("outage"):
            own = self.role != OTHER_GROUP
        own = own and case.change != "move"
        store = "marks" if case.marks == "other" else "default" if own else self.store
        if self.role == OTHER_GROUP:
            # A copy must not outlive its mark. A busy machine can end the short lease of any relay.
            has_short_leases = case.crashes or case.pace == "slow"
            resent = (case.outbox == "tracked" and case.crashes) or (case.relayed and has_short_leases)
            return Inbox(store, "done", keep=timedelta(seconds=LONG if resent else 1))
        return Inbox(
            **(self._db if store == "db" else {"store": store}),
            mode=case.inbox,
            lease=self._lease,
            scope=self._scope,
            **self._identity,
        )

    def _limit(self):
        rate = Limit(RATE, per=PER, **(self._db if self.case.source in ("rabbit", "stream") else {}))
        # The subscriptions of a template can share a limit only in a database. A case has just one of them.
        lacks_database = self.case.source in ("kafka", "rabbit") and not self._has_store
        apart = {"shared": False} if self.case.has_template and lacks_database else {}
        limits = {"running": Limit(RUNNING, **apart), "rate": rate, "key": Limit(1, by="key", **apart)}
        return limits.get(self.case.limit)

    def _outbox(self):
        if not self.case.relayed or self.role == LATE:
            return None
        if self._has_store and self.case.outbox == "table":
            return None  # the store adds one
        options = {"always": self.case.outbox == "always", "relay": self.role != WEB}
        if self.case.outbox == "wal":
            options |= {
                "emit": True,
                "group": f"{OTHER_GROUP if self.role == OTHER_GROUP else MAIN_GROUP}{self.site.name}",
            }
        return Outbox(**self._db, backoff=Backoff(first=0.1, max=1), **options)

    def _source(self, name):
        case = self.case
        if case.queue == "shared":
            log, store = (Log(name, partitions=2), None) if case.on_postgres else (Topic(name), self._db.get("store"))
            return Shared(log, store=store, lease=self._lease)
        if case.queue == "own":
            roles = ["queue", "attempts", "due", "key", "headers", "payload", "message_id"]
            roles += ["leased_until"] * (case.source == "lease")
            return QueueTable("job", id="id", name=name, form=case.source, **{role: role for role in roles})
        if case.source == "wal":
            # A held change fails until a later step. By default, health would turn red if that takes over 30 s.
            return Wal(name, max_stall=36_000)
        if case.source == "stream":
            return Stream(name, store=PostgresOffsets(self.site.direct["db"].dsn, schema="offsets", timeout=60))
        if case.on_postgres and case.change != "move":
            history = timedelta(days=1) if case.queue == "history" else None
            return Queue(name, form=case.source, fair=case.queue == "fair", history=history)
        return name

    def _subscribe(self, inbox, tracked):
        case = self.case
        order = "key" if case.order == "key" else None
        if self.role == OTHER_GROUP:
            self.app.subscriber(self.name, ordered_by=order, middleware=inbox + tracked)(self._handler("single", False))
            return
        own = "default" if case.source in ("memory", "wal") or (case.queue == "shared" and case.on_postgres) else True
        in_store = True if self._has_store and case.queue != "own" else "db"
        options = {
            "group": self.group,
            "workers": RUNNING if (case.peer, self.replica) == ("narrow", PEER) else int(case.workers),
            "ordered_by": order,
            "transactional": {"none": False, "own": own, "store": in_store}[case.transaction],
            "attempts": 500,
            "backoff": Backoff(first=0.2, max=1),
            "on_error": {Hopeless: DeadLetter},
        }
        if case.queue == "own":  # every database of a case has that table
            options["broker"] = "default"
        commit = SharedCommit(4) if case.commit == "shared" else None
        more = {"max_age": 10 * LONG} if case.expiry == "max_age" else {}
        if case.has("failover") and case.on_postgres:  # so that a few messages are a backlog
            more["prefetch"] = 4
        if case.refunds and self.role == MAIN_GROUP:
            more["on_dead_letter"] = self._refund
        elif case.expiry == "dead" and self.role == MAIN_GROUP:
            more["expired"] = DeadLetter
        if case.depends != "none":
            more["dependencies"] = [Depends(self._provider())]
        marks, handler = self.app, self._handler(case.handler, case.in_sql)
        if case.orm != "none":
            handler = handler_with_orm(self)
        if case.children != "none" and self.role == MAIN_GROUP:
            marks, handler = self._router, in_child  # a router leaves no mark on the shared function
            options["workers"] = min(2, options["workers"])  # each is a process
            more |= {"run_in": "process", "jobs_per_process": JOBS_PER_PROCESS}
        is_template = case.has_template and self.role == MAIN_GROUP
        self.handler = marks.subscriber(
            Template(self.name[0] + "{rest}") if is_template else self._source(self.name),
            batch=Batch(3, wait=0.02) if case.handler == "batch" else None,
            limit=self._limit() if self.role == MAIN_GROUP else None,
            middleware=inbox + tracked + ([self._noting_rollbacks] if commit else []),
            commit=commit,
            **options,
            **more,
        )(handler)
        if case.jobs == "sets" and self.role == MAIN_GROUP:
            in_unit = options["transactional"]
            if case.queue == "shared" and case.transaction == "own" and case.records_apart:
                in_unit = False  # the merges are a plain queue, for which build() refuses this transaction

            @self.app.subscriber(self.merges, group=self.group, transactional=in_unit, backoff=options["backoff"])
            async def merge(finished: Finished[list[Item]]):
                done = [finished.value[int(id.rpartition(".")[2])] for id in finished.done]
                self._note("merged", *done, text=finished.id, count=len(finished.failed))

        if case.publisher == "handler" and self.role == MAIN_GROUP:

            async def front(item: Item):
                await self._pass_on(item, None)

            async def front_in_sql(item: Item, sql: Annotated[Any, UnitConnection]):
                await self._pass_on(item, sql)

            if (
                case.transaction == "own" or case.outbox != "none"
            ):  # otherwise a handler that runs again publishes again
                options["commit"] = commit
            mark = self.app.subscriber(self._source(self.requests), middleware=inbox, **options)
            mark(front_in_sql if case.in_sql else front)

    async def _refund(self, body: dict):
        item = msgspec.convert(body.get("after", body), Item, strict=False)
        self._note("refunding", item)
        await after_commit(lambda: self._note("refunded", item))

    def _provider(self):
        def blocking():
            self._note("provided")
            try:
                yield
            finally:
                self._note("cleaned up")

        async def provider():
            with contextmanager(blocking)():
                yield

        return blocking if self.case.handler == "def" else provider

    def deadline(self, item):
        """Return the options of a publish that give an item its deadline. A stale one is past it."""
        if self.role == OTHER_GROUP or self.case.expiry == "none":
            return {}
        if self.case.expiry == "max_age":
            return {"headers": {DUE: str(time.time() - 20 * LONG)}} if item.act == "stale" else {}
        return {"expires": 1e-6 if item.act == "stale" else 10 * LONG}

    def _handler(self, kind, in_sql):
        async def single(item: Item, message: Message):
            if message.name != self.name:
                self._note("misnamed", item, text=message.name)
            await self._handle([item], None)

        async def single_in_sql(item: Item, sql: Annotated[Any, UnitConnection]):
            await self._handle([item], self._like_asyncpg(sql))

        async def batch(items: list[Item]):
            await self._handle(items, None)

        async def batch_in_sql(items: list[Item], sql: Annotated[Any, UnitConnection]):
            await self._handle(items, self._like_asyncpg(sql))

        def blocking(item: Item):
            self._handle_blocking(item, None)

        forms = {"single": (single, single_in_sql), "batch": (batch, batch_in_sql), "def": (blocking, blocking)}
        return forms[kind][in_sql]

    def _like_asyncpg(self, sql):
        def for_mysql(text):
            return "kill connection_id()" if "into cut" in text else text.replace("$1", "%s")

        if self.case.in_mysql:
            return SimpleNamespace(execute=lambda text, *values: sql.cursor().execute(for_mysql(text), values))
        if not self.case.in_sqlite:
            return sql
        return SimpleNamespace(execute=lambda text, *values: sql.execute(text.replace("$1", "?"), values))

    # -- handling

    def _note(self, kind, *items, **facts):
        self.ledger.note(kind, *items, group=self.role, replica=self.replica, **facts)

    @contextmanager
    def _call(self, items):
        call = secrets.token_hex(4)
        self._note("begin", *items, call=call)
        try:
            fail_if_ill(self.case, self.ledger, self.replica, items)
            self._block_if_due(items)
            yield call, time.monotonic()
        finally:
            self._note("end", call=call)

    def _holds(self, items, began):
        return self.role == MAIN_GROUP and holds(self.case, self.ledger, items, began)

    def _block_if_due(self, items):
        """The blocking peer blocks its loop at its first message, and at its first held one."""
        if (self.case.peer, self.replica) != ("blocking", PEER):
            return
        reason = "held" if any(item.act == "hold" for item in items) else "first"
        if reason not in self._blocked_for:
            self._blocked_for.add(reason)
            self._loop.call_soon_threadsafe(self._block)

    def _block(self):
        session = 2 * SHORT if self.case.source == "kafka" else term_of(SHORT)
        self._note("blocked")
        time.sleep(session + 1 if self.case.pace == "slow" else SHORT / 3)
        self._note("unblocked")

    async def _obeying(self):
        """The lifespan of a replica, which pauses and resumes when the ledger asks it to."""

        async def obey():
            for count in itertools.count():
                for order, answer in (("pause", "paused"), ("resume", "resumed")):
                    while len([one for one in self.ledger.of(order) if one.replica == self.replica]) <= count:  # noqa: ASYNC110, a file
                        await asyncio.sleep(0.1)
                    if self.ledger.of(order)[-1].text != "stored" or not await self._store_pause(order):
                        await getattr(self.app, order)(self.handler)
                    self._note(answer)

        self._loop, self._blocked_for = asyncio.get_running_loop(), set()
        if self.case.has_template:
            await self.app.subscribe(self.handler, rest=self.name[1:])
        task = asyncio.create_task(obey())
        try:
            yield
        finally:
            task.cancel()

    async def _store_pause(self, order):
        """Pause or resume the whole group, and wait for this replica. Return False if no database can keep that."""
        built = self.app.build()
        one = next(one for one in built.subscribers if one.declaration.handler is self.handler)
        keeper = pausing.pause_database_of(one.broker, built.brokers, built.store)
        if keeper is None or not built.brokers[keeper].offers(PauseStore):
            return False
        change = pausing.pause_groups if order == "pause" else pausing.resume_groups
        pause = pause_of(one.subscription, one.broker, built.brokers[one.broker])
        await change(self.app.connection(keeper), {pause: one.subscription})
        while (one.paused, one.pump.state == "stopped") != (order == "pause",) * 2:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        return True

    def _first_time(self, items, step):
        """Return True once for each item whose transaction shall end as the case's `commits` say."""
        if self.role != MAIN_GROUP or self.case.transaction == "none":
            return False
        acted = self.ledger.by_item("acted", step)
        if new := [item for item in items if item.act == self.case.commits and item not in acted]:
            self.ledger.note("acted", *new, group=step)
        return bool(new)

    async def _spoil(self, sql):
        if self.case.commits == "rollback" or sql is None:
            raise Failure("rolled back")
        await sql.execute("insert into cut default values")

    async def _handle(self, items, sql):
        with self._call(items) as (call, began):
            await asyncio.sleep(0.01)
            for item in items if self.role == MAIN_GROUP else ():
                if sql is not None:
                    await sql.execute("insert into effect (item) values ($1)", msgspec.json.encode(item).decode())
                elif self.case.in_kafka:
                    await self.app.publish(self.effects, item, key=item.key)
            while self._holds(items, began):  # noqa: ASYNC110, another process may write the ledger
                await asyncio.sleep(0.05)
            if self.role == MAIN_GROUP and any(item.act == "cancel" for item in items):
                await asyncio.Event().wait()
            if self._first_time(items, "handle"):
                if self.case.commits != "slow":
                    self._note("failed", *items)
                    return await self._spoil(sql)
                await asyncio.sleep(OPEN)
            self._finish(items, call)

    def _handle_blocking(self, item, execute):
        with self._call([item]) as (call, began):
            time.sleep(0.01)
            if execute and self.role == MAIN_GROUP:
                execute("insert into effect (item) values ($1)", msgspec.json.encode(item).decode())
            while self._holds([item], began):
                if any(one.replica == self.replica for one in self.ledger.of("drained")):
                    raise Failure("a thread ends with its process")
                time.sleep(0.05)
            if self.role == MAIN_GROUP and item.act == "cancel":  # a thread cannot be stopped, but must not be retried
                while not self.ledger.of("cancelled") and not self.ledger.of("released"):
                    time.sleep(0.05)
                raise Failure("cancelled")
            if self._first_time([item], "handle"):
                if self.case.commits != "slow":
                    self._note("failed", item)
                    if self.case.commits == "rollback":
                        raise Failure("rolled back")
                    return execute("insert into cut default values")
                time.sleep(OPEN)
            self._finish([item], call)

    async def _noting_attempts(self, message, call_next):
        for one in message.messages if isinstance(message, MessageBatch) else [message]:
            if UNSEEN in repr(one.body) and one.name != self.merges:
                self._note("attempt", text=f"{one.body!r} of {one.name}", count=one.attempt)
        return await call_next(message)

    async def _noting_rollbacks(self, message, call_next):
        token = _HANDLED.set(handled := [])
        try:
            await after_commit(lambda: None, lambda: self._note("rolled back", *handled))
            return await call_next(message)
        finally:
            _HANDLED.reset(token)

    def _finish(self, items, call):
        bad = [item for item in items if item.key == BAD and self.role == MAIN_GROUP]
        if bad and self.case.transaction != "none":
            bad = items
        if good := [item for item in items if item not in bad]:
            self._note("handled", *good, call=call)
            _HANDLED.get([]).extend(good)
        if bad:
            error = Hopeless("for good") if self.ledger.of("give up") else Failure("for now")
            self._note("failed", *bad, text=str(error))
            raise PartialFailure({place: error for place, item in enumerate(items) if item in bad}) if good else error

    async def _pass_on(self, item, sql):
        """Publish from a handler, with the id that the request had at its own name."""
        case, acts = self.case, self._first_time([item], "front")
        if acts and case.commits != "slow":
            if case.transaction == "own" or case.outbox != "none":  # otherwise a publish is sent at once
                ghost = Item(item.key, -item.number)
                self._note("undone", ghost)
                await self.app.publish(self.name, ghost, key=item.key)
            return await self._spoil(sql)
        await self.app.publish(self.name, item, key=item.key, message_id=id_of(item), **self.deadline(item))
        if acts:
            await asyncio.sleep(OPEN)


def id_of(item):
    """Return a message id. Both apps on a database use the same ones."""
    return f"{item.key}-{item.number}"
