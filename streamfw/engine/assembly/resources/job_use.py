"""Decides which subscribers and publishes of an app have records."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

from streamfw.broker import Broker, Connection
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.codec.type_hints import unmarked
from streamfw.component import Component, ComponentUse
from streamfw.contracts.store.jobs import JobStore
from streamfw.engine.assembly.compiled import Compiled
from streamfw.engine.assembly.parameters.unit_types import class_of
from streamfw.engine.assembly.selection import short_name
from streamfw.engine.assembly.transaction_plan import TransactionPlan
from streamfw.engine.publishing.forwarding import EndDiscarded
from streamfw.engine.publishing.path import PublishPath
from streamfw.features.scheduling.schedule import Schedule
from streamfw.jobs import Finished, Jobs
from streamfw.jobs.keeper import Keeper
from streamfw.jobs.recorder import job_name
from streamfw.jobs.sending import Sender, cancel_discarded
from streamfw.vocabulary.declaration import Declaration

from .outbox_use import OutboxUse
from .store_use import StoreUse


def is_finished(annotation: object) -> bool:
    """Return whether a body is the message that follows a set."""
    return issubclass(class_of(unmarked(annotation)[0]) or object, Finished)


class JobUse:
    """The `Jobs` of an app. `keeper` is None without one, or if it has mistakes, which its own check reports."""

    def __init__(
        self,
        components: Sequence[Component],
        app: str,
        brokers: Mapping[str, Broker],
        paths: Mapping[str, PublishPath],
        store: StoreUse,
        outbox: OutboxUse,
        connection: Callable[[str], Connection],
        broker_of: Callable[[str, str], str],
    ) -> None:
        self.foreign_jobs: dict[str, EndDiscarded] = {}  # by broker; see `Forwarder`
        for name in brokers:
            if (used := outbox.of(name)) and used.store in brokers and brokers[used.store].offers(JobStore):
                self.foreign_jobs[name] = partial(cancel_discarded, partial(connection, used.store))
        self._given = [one for one in components if isinstance(one, Jobs)]
        self._app = app
        self.keeper: Keeper | None = None
        self._groups = defaultdict[str, list[str]](list)  # by name
        if not self._given or any(self._given[0].check(ComponentUse(brokers=brokers, subscribers=(), publishes=False))):
            return
        jobs = self._given[0]
        self._jobs = jobs
        relayed = {name: used for name in brokers if (used := outbox.of(name)) and used.store == jobs.store}
        twin = store.twin if jobs.store == store.name else None
        atomic = {**relayed, jobs.store: None}
        keep = jobs.keep.total_seconds()
        names = frozenset(jobs.names)
        self.keeper = Keeper(Sender(jobs.store, twin, keep, names, paths, atomic, broker_of, jobs.detailed))
        jobs.attach(self.keeper)

    def _name(self, d: Declaration) -> str:
        return job_name(d.name, d.source, self._jobs.names)

    def _group(self, d: Declaration) -> str:
        return self._app if d.group is None else d.group

    def mistakes(self, declared: Sequence[Declaration]) -> Iterator[str]:
        """Yield what is ambiguous."""
        if self._given[1:]:
            yield "an app has one Jobs(..): give it all names"
        if self.keeper is None:
            return
        for d in declared:
            self._groups[self._name(d)].append(self._group(d))
        for name in self._jobs.names:
            yield from self._ambiguities(name)

    def _ambiguities(self, name: str) -> Iterator[str]:
        if (found := self._groups[name])[1:] and found.count(self._jobs.group or "") != 1:
            yield (
                f"{name!r} has subscribers in the groups {', '.join(map(repr, found))}, and a record shows one "
                f"outcome: choose one with Jobs(.., group={found[0]!r})"
            )

    def warnings(self, declared: Sequence[Declaration]) -> Iterator[str]:
        """Yield the names that seem to mean a handler, and those that are handled only in groups without records."""
        if self.keeper is None:
            return
        subscribed = {self._name(d) for d in declared}
        for d in declared:
            if isinstance(d.source, Schedule) or self._name(d) in self._jobs.names:
                continue
            for name in sorted({d.handler_name, short_name(d)}.intersection(self._jobs.names) - subscribed):
                yield (
                    f"Jobs({name!r}) names a handler, so the messages of {d.where} get no records: give the name that "
                    f"they are published to, Jobs({d.name!r})"
                )
        if (group := self._jobs.group) is None:
            return
        for name in self._jobs.names:
            if (found := {self._group(d) for d in declared if self._name(d) == name}) and group not in found:
                yield f"Jobs(group={group!r}): no subscriber of {name!r} here is in that group, so none ends its jobs"

    def keeper_of(self, d: Declaration, transaction: TransactionPlan, compiled: Compiled) -> Keeper | None:
        """Return the keeper if the messages of a subscriber have records, or those that `App.fire` makes."""
        if self.keeper is None or self._name(d) in self._jobs.names or is_finished(compiled.body):
            return self._keeper_of_all(d, compiled)
        if d.schedule is not None and self._settles_after_record(transaction):
            self.keeper.by_hand.add(self._name(d))
            return self.keeper
        if self._name(d) not in self.keeper.handled:
            self.keeper.sets.unrecorded.add(self._name(d))
        return None

    def _settles_after_record(self, transaction: TransactionPlan) -> bool:
        return not transaction.settles or transaction.database == self._jobs.store

    def _keeper_of_all(self, d: Declaration, compiled: Compiled) -> Keeper | None:
        if self.keeper is None or not (self._name(d) in self._jobs.names or is_finished(compiled.body)):
            return None
        must_be_chosen = self._name(d) in self._jobs.names or len(self._groups[self._name(d)]) > 1
        if must_be_chosen and self._jobs.group not in (None, self._group(d)):
            return None
        return self.keeper

    def subscriber_mistakes(self, d: Declaration, transaction: TransactionPlan, compiled: Compiled) -> Iterator[str]:
        """Yield why a subscriber cannot have the records that it asks for."""
        if d.case is not None and is_finished(compiled.body):
            yield "the message that follows a set of jobs has no type: give it a name and a @subscriber of its own"
        if self.keeper is not None and self._name(d) not in self._jobs.names and is_finished(compiled.body):
            yield from self._ambiguities(self._name(d))
        if self._keeper_of_all(d, compiled) is None:
            if compiled.takes_progress and (self.keeper is not None or not self._given):
                yield f"it takes Progress, which needs records of its group: write App(components=[Jobs({d.name!r})])"
            return
        if not self._settles_after_record(transaction):
            yield (
                f"its transaction on broker {d.broker!r} would end a message before its record in {self._jobs.store!r} "
                "is stored: set `store` and write transactional=True, or keep the records in this broker"
            )
        if isinstance(d.source, QueueTable) and d.source.message_id is None:
            yield "a job needs its id in the table: add a text column, and name it with QueueTable(message_id=)"
