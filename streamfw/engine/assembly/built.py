"""What the builder gets and what it makes: the declarations of an app, and its subscribers, ready to be opened."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from streamfw.broker import Broker, Capabilities, Connection, Source, Subscription
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.codec import Codec
from streamfw.component import Component, UsingSubscriber
from streamfw.config.settings import Settings
from streamfw.engine.publishing.path import PublishPath
from streamfw.engine.publishing.publisher import Publisher
from streamfw.engine.publishing.replies import ReplyInbox
from streamfw.engine.publishing.sync_publisher import SyncPublisher
from streamfw.engine.runtime.offload.dispatch import Offload
from streamfw.engine.runtime.state.plan import Counters, Plan
from streamfw.features.scheduling.scheduler import Scheduled
from streamfw.observe.metrics import Histogram
from streamfw.observe.tracing import Observation
from streamfw.outbox.outbox import Forward, Outbox
from streamfw.util.functions import name_of
from streamfw.vocabulary.declaration import Declaration, PublishTarget
from streamfw.vocabulary.middleware import Middleware, PublishMiddleware
from streamfw.vocabulary.template import Template

from .calls.switching import Switching
from .compiled import Compiled, Handler
from .tables.table_homes import TableHomes
from .transaction_plan import TransactionPlan


class AppDeclaration(msgspec.Struct, kw_only=True):
    """The declarations of an app.

    - `brokers`: names with URLs or brokers, from the arguments. They override the settings.
    - `origins`: where the URL of each broker comes from, if anything names it.
    - `state_type`: what the lifespan yields, by its annotation.
    - `connection`, `inbox`: return a broker's open connection and its reply inbox, while the app runs.
    - `tables_in_store`: see `TableHomes`.
    - `given_name`: the argument ``name`` before it became text. The marks of an inbox are made of its `repr`.
    """

    settings: Settings
    brokers: Mapping[str, str | Broker]
    origins: Mapping[str, str]
    codec: Codec
    middleware: Sequence[Middleware]
    publish_middleware: Sequence[PublishMiddleware]
    state_type: Any
    observation: Observation
    components: Sequence[Component]
    outbox: Outbox | None
    connection: Callable[[str], Connection]
    inbox: Callable[[str], ReplyInbox]
    forward: Forward
    tables_in_store: frozenset[str] = frozenset()
    given_name: str | None = None


class BuiltSubscriber(msgspec.Struct, kw_only=True):
    """One subscriber, ready to be opened. `pump` is set while the app runs. `durations` is set if they are measured.

    - `paused_here`: by `App.pause`. `paused_everywhere`: by a stored pause of its group.
    - `earlier`: what it has counted before it was paused.
    - `from_store`: what the app's store supplies for it, of ``transaction``, ``schedule``, ``table``, ``limit``,
      ``rate`` and ``journal``.
    - `internal`: it is a relay.
    - `letters_of`: the subscriber in whose ``on_dead_letter=`` it is.
    - `handlers`: its one handler, or its cases. Of a switch, `compiled` has only the components and pools of all cases.

    The subscription of a template has a `model` and `values`. Its `on_failure` gets the error that would end the app.
    """

    declaration: Declaration
    broker: str
    subscription: Subscription
    capabilities: Capabilities
    transaction: TransactionPlan
    compiled: Compiled
    handlers: Sequence[Handler]
    switching: Switching | None
    make_plan: Callable[[Callable[[], Source]], Plan]
    using: UsingSubscriber
    tables: TableHomes
    durations: Histogram | None = None
    from_store: tuple[str, ...] = ()
    internal: bool = False
    pump: Any = None
    paused_here: bool = False
    paused_everywhere: bool = False
    earlier: Counters = msgspec.field(default_factory=Counters)
    letters_of: BuiltSubscriber | None = None
    model: BuiltSubscriber | None = None
    values: Mapping[str, str] = {}
    on_failure: Callable[[BaseException], None] | None = None
    has_left: bool = False

    @property
    def is_model(self) -> bool:
        """Whether it only stands for the subscriptions of a template, and is never opened."""
        return self.declaration.template is not None and self.model is None

    @property
    def paused(self) -> bool:
        """Whether a pause has closed its source."""
        return self.paused_here or self.paused_everywhere

    def sees_pause(self) -> bool:
        """Return whether it is `paused`, or its source reports a pause on the server."""
        is_open = hasattr(self.pump, "source")
        return self.paused or (is_open and self.source().health().state == "paused")

    def place_of(self, target: str | QueueTable | PublishTarget) -> tuple[str, str]:
        """Return the broker and the name to which it publishes for a target."""
        return self.tables.place_of(self.declaration, target)

    def targets(self) -> list[str | QueueTable | PublishTarget]:
        """Return the targets of its handlers' publishers and results."""
        found: list[str | QueueTable | PublishTarget] = []
        for declaration, compiled in self.handlers:
            found += [target for target, _ in compiled.publishers.values()]
            if declaration.publishes is not None:
                found.append(declaration.publishes)
        return found

    def source(self) -> Source:
        """Return its open source, while the app runs."""
        source: Source = self.pump.source
        return source


class LeftOut(msgspec.Struct, frozen=True):
    """A subscriber that does not run in this process. `unusable`: why its group must not be created. None: only the
    setting `only` leaves it out."""

    broker: str
    subscription: Subscription
    unusable: str | None = None


class BuiltTemplate(msgspec.Struct, frozen=True, kw_only=True):
    """A subscriber to a `Template`; see `template_use`.

    - `models`: its own, and that of its letter handler. There are none if it does not run in this process.
    - `fill` returns a new subscriber for each model. `describe` returns only their subscriptions, and needs no model.
    """

    declaration: Declaration
    template: Template
    models: list[BuiltSubscriber]
    fill: Callable[[Mapping[str, str]], list[BuiltSubscriber]]
    describe: Callable[[Mapping[str, str]], Iterable[LeftOut]]


class Built(msgspec.Struct, kw_only=True):
    """A built app. `origins`: see `AppDeclaration`. `warnings`: likely mistakes that do not keep it from running.
    `store`: the name of its store. `schedules`: also those that run in other processes.

    While the app runs, `subscribers` also has the subscriptions of its `templates`. A test gets each in `on_added`.
    """

    brokers: dict[str, Broker]
    subscribers: list[BuiltSubscriber]
    publishers: list[Publisher[Any]]
    sync_publishers: list[SyncPublisher[Any]]
    publish_paths: dict[str, PublishPath]
    offload: Offload
    components: list[Component]
    tables: TableHomes
    origins: Mapping[str, str] = {}
    warnings: list[str] = []
    store: str | None = None
    schedules: list[Scheduled] = []
    left_out: list[LeftOut] = []
    templates: list[BuiltTemplate] = []
    on_added: Callable[[BuiltSubscriber], None] | None = None

    def fixed(self) -> list[BuiltSubscriber]:
        """Return the subscribers that start with the app."""
        return [one for one in self.subscribers if one.model is None]

    def models(self) -> list[BuiltSubscriber]:
        """Return the models of all templates."""
        return [model for template in self.templates for model in template.models]

    def declared(self) -> list[BuiltSubscriber]:
        """Return the subscribers as the code has them, with each template once."""
        return [*self.fixed(), *self.models()]

    def handlers(self) -> list[Handler]:
        """Return the handlers of all subscribers."""
        return [handler for one in self.declared() for handler in one.handlers]

    def place_of(self, publisher: Publisher[Any]) -> tuple[str, str]:
        """Return the broker and the name to which a publisher publishes."""
        return self.tables.broker_of(publisher.broker, publisher.name), publisher.name

    def schedule(self, wanted: str | Callable[..., Any]) -> Scheduled:
        """Return the schedule of a function, or with a name. Raises `ValueError` unless there is exactly one."""
        names = [(one.name.rpartition(".")[2], name_of(one.handler).rpartition(".")[2]) for one in self.schedules]
        found = [one for one, own in zip(self.schedules, names, strict=True) if wanted in (one.handler, one.name, *own)]
        if len(found) != 1:
            shown = wanted if isinstance(wanted, str) else name_of(wanted)
            known = ", ".join(one.name for one in found or self.schedules) or "none: give the function to App(..)"
            raise ValueError(f"{shown!r} names {len(found) or 'no'} schedules of this app; it has {known}")
        return found[0]


def subscriptions_at(broker: str, subscribers: Sequence[BuiltSubscriber]) -> list[Subscription]:
    """Return the subscriptions of a broker, and those of others whose handlers run in its transactions."""
    found = [one.subscription for one in subscribers if one.broker == broker]
    if any(broker in one.compiled.borrows for one in subscribers):  # transactions must leave them a connection
        found.append(Subscription("borrowed pool", transactional=True, elsewhere=True))
    return found + [
        Subscription(
            one.subscription.name,
            one.subscription.group,
            workers=one.declaration.workers,
            transactional=True,
            elsewhere=True,
        )
        for one in subscribers
        if one.transaction.database == broker and not one.transaction.settles
    ]
