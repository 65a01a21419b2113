"""Import paths of earlier releases."""

from __future__ import annotations

import sys
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any, Final

from . import warn

_MODULES: Final = {
    "streamfw.ending": "streamfw.util.cancellation",
    "streamfw.handler": "streamfw.vocabulary.parameters streamfw.message streamfw.vocabulary.middleware streamfw.codec "
    "streamfw.engine.assembly.calls.signature streamfw.engine.assembly.compiled",
    "streamfw.injection": "streamfw.engine.assembly.parameters.injection",
    "streamfw.options": "streamfw.engine.assembly.checks.declaration_checks",
    "streamfw.positions": "streamfw.brokerkit.watermark",
    "streamfw.publisher": "streamfw.engine.publishing.publisher",
    "streamfw.subscriber": "streamfw.vocabulary.declaration",
    "streamfw.sync_publisher": "streamfw.engine.publishing.sync_publisher",
    "streamfw.urls": "streamfw.brokerkit.urls",
    "streamfw.annotations": "streamfw.codec.type_hints",
    "streamfw.app_process": "streamfw.app.process",
    "streamfw.app_run": "streamfw.app.run",
    "streamfw.app_snapshot": "streamfw.app.snapshot",
    "streamfw.cli.capture": "streamfw_postgres.cli.capture",
    "streamfw.cli.fleet": "streamfw.cli.supervisor.fleet",
    "streamfw.cli.kafka": "streamfw_kafka.cli.kafka",
    "streamfw_kafka.consume.finished": "streamfw_kafka.protocol.finished_offsets",
    "streamfw.cli.lifeline": "streamfw.cli.supervisor.lifeline",
    "streamfw.cli.parent": "streamfw.cli.supervisor.signals",
    "streamfw.cli.postgres": "streamfw_postgres.cli.postgres",
    "streamfw.cli.postgres_inbox": "streamfw_postgres.cli.inbox",
    "streamfw.cli.postgres_log": "streamfw_postgres.cli.wal",
    "streamfw.cli.reload": "streamfw.cli.supervisor.reload",
    "streamfw.cli.supervise": "streamfw.cli.supervisor.supervise",
    "streamfw.cli.worker": "streamfw.cli.supervisor.worker",
    "streamfw.django_setup": "streamfw.util.django_setup",
    "streamfw.functions": "streamfw.util.functions",
    "streamfw.marks": "streamfw.contracts.store.marks",
    "streamfw.printable": "streamfw.util.printable",
    "streamfw.pydantic_bodies": "streamfw.codec.pydantic_bodies",
    "streamfw.scheduling.marks": "streamfw.features.scheduling.decorators",
    "streamfw.shared.contracts": "streamfw.contracts.logs streamfw.contracts.store.journals",
    "streamfw.tracked_messages": "streamfw.contracts.store.tracked",
    "streamfw_postgres.admin.history": "streamfw_postgres.history.reader",
    "streamfw_postgres.admin.inbox": "streamfw_postgres.inbox.status",
    "streamfw_postgres.admin.marks": "streamfw_postgres.inbox.marks",
    "streamfw_postgres.admin.tracked": "streamfw_postgres.outbox.tracked",
    "streamfw_postgres.consume.attempts": "streamfw.brokerkit.leases.attempts",
    "streamfw_postgres.consume.isolation": "streamfw.brokerkit.leases.isolation",
    "streamfw_postgres.consume.late_successes": "streamfw.brokerkit.leases.late_successes",
    "streamfw_postgres.consume.lease": "streamfw_postgres.lease.source",
    "streamfw_postgres.consume.renewal": "streamfw.brokerkit.leases.renewal",
    "streamfw_postgres.consume.suspects": "streamfw.brokerkit.suspects streamfw.brokerkit.leases.isolation",
    "streamfw_postgres.schema.history": "streamfw_postgres.history.tables",
    "streamfw_postgres.schema.inbox": "streamfw_postgres.inbox.tables",
    "streamfw_postgres.schema.schedules": "streamfw_postgres.scheduling.store",
    "streamfw_postgres.schema.table_copies": "streamfw_postgres.wal.table_copies",
    "streamfw_postgres.schema.tracked": "streamfw_postgres.outbox.tracked_tables",
    "streamfw_postgres.schema.unique": "streamfw_postgres.unique.tables streamfw_postgres.publish.waiting_messages",
    "streamfw.cli.grouped": "streamfw.cli.group_dead_letters streamfw.observe.messages",
    "streamfw.cli.messages": "streamfw.cli.message_output",
    "streamfw.cli.moving": "streamfw.cli.broker_move",
    "streamfw.cli.typer_help": "streamfw.cli.typer_program",
    "streamfw_kafka.consume.damaged": "streamfw_kafka.consume.damaged_partitions",
    "streamfw_kafka.consume.joining": "streamfw_kafka.consume.group_joiner",
    "streamfw_postgres.limits": "streamfw_postgres.subscription_checks",
    "streamfw_postgres.publish.callers": "streamfw_postgres.publish.caller_transaction",
    "streamfw_postgres.publish.storing": "streamfw_postgres.publish.transaction_store",
    "streamfw_postgres.schema.members": "streamfw_postgres.schema.shards",
    "streamfw_postgres.wal.copying": "streamfw_postgres.wal.copier",
    "streamfw_postgres.wal.emitted": "streamfw_postgres.wal.emitted_messages",
    "streamfw_postgres.wal.history": "streamfw_postgres.wal.timelines",
    "streamfw_rabbit.stream.resuming": "streamfw_rabbit.stream.resume_point",
    "streamfw_rabbit.stream.offsets": "streamfw.contracts.store.offsets",
    "streamfw_rabbit.stream.postgres_offsets": "streamfw_postgres.offsets",
}
"""Modules that are gone, and the modules that have their names now."""

_MOVED: Final = {
    "streamfw.bodies": "streamfw.codec",
    "streamfw.bodies.annotations": "streamfw.codec.type_hints",
    "streamfw.brokerkit.addresses": "streamfw.util.addresses",
    "streamfw.brokerkit.cancellation": "streamfw.util.cancellation",
    "streamfw.brokerkit.solo": "streamfw.contracts.solo",
    "streamfw.build": "streamfw.engine.assembly",
    "streamfw.build.brokers": "streamfw.engine.assembly.resources.brokers",
    "streamfw.build.built": "streamfw.engine.assembly.built_app",
    "streamfw.build.components": "streamfw.engine.assembly.resources.components",
    "streamfw.build.declaration_checks": "streamfw.engine.assembly.checks.declaration_checks",
    "streamfw.build.honoured": "streamfw.engine.assembly.checks.capabilities",
    "streamfw.build.injection": "streamfw.engine.assembly.parameters.injection",
    "streamfw.build.limits": "streamfw.features.limits.limit_setup",
    "streamfw.build.outbox_use": "streamfw.engine.assembly.resources.outbox",
    "streamfw.build.signature": "streamfw.engine.assembly.calls.signature",
    "streamfw.build.wrappers": "streamfw.engine.assembly.calls.wrappers",
    "streamfw.contract": "streamfw.contracts.optional",
    "streamfw.declaration": "streamfw.vocabulary.declaration",
    "streamfw.delivery": "streamfw.message.delivery",
    "streamfw.failures": "streamfw.errors",
    "streamfw.http": "streamfw.observe.http",
    "streamfw.inbox.marks": "streamfw.contracts.store.marks",
    "streamfw.lifespan": "streamfw.vocabulary.lifespan",
    "streamfw.limit": "streamfw.contracts.limits",
    "streamfw.memory.rates": "streamfw.features.limits.local_rates",
    "streamfw.middleware": "streamfw.vocabulary.middleware",
    "streamfw.outbox.relay_registry": "streamfw.contracts.store.relays",
    "streamfw.outbox.tracked_messages": "streamfw.contracts.store.tracked",
    "streamfw.parameters": "streamfw.vocabulary.parameters",
    "streamfw.private": "streamfw.brokerkit.private",
    "streamfw.publishing": "streamfw.engine.publishing",
    "streamfw.publishing.options": "streamfw.vocabulary.publish_options",
    "streamfw.publishing.sizes": "streamfw.vocabulary.sizes",
    "streamfw.router": "streamfw.vocabulary.router",
    "streamfw.runtime": "streamfw.engine.runtime",
    "streamfw.runtime.batch_workers": "streamfw.engine.runtime.worker_pool_batches",
    "streamfw.runtime.components": "streamfw.engine.runtime.running_components",
    "streamfw.runtime.context": "streamfw.engine.runtime.worker_context",
    "streamfw.runtime.control": "streamfw.engine.runtime.pump_controller",
    "streamfw.runtime.gate": "streamfw.features.limits.gate",
    "streamfw.runtime.lanes": "streamfw.engine.runtime.key_lanes",
    "streamfw.runtime.limiter": "streamfw.features.limits.limiter",
    "streamfw.runtime.plan": "streamfw.engine.runtime.pump_plan",
    "streamfw.runtime.prefetch": "streamfw.engine.runtime.prefetch_size",
    "streamfw.runtime.reachability": "streamfw.engine.runtime.reachability",
    "streamfw.runtime.reservations": "streamfw.features.limits.reservations",
    "streamfw.runtime.slot": "streamfw.contracts.worker_state",
    "streamfw.runtime.transaction": "streamfw.engine.runtime.handler_transaction",
    "streamfw.runtime.watchdog": "streamfw.engine.runtime.loop_watchdog",
    "streamfw.runtime.workers": "streamfw.engine.runtime.worker_pool",
    "streamfw.scheduling": "streamfw.features.scheduling",
    "streamfw.scheduling.store": "streamfw.contracts.store.schedules",
    "streamfw.shared": "streamfw.features.shared",
    "streamfw.shared.machine": "streamfw.features.shared.state_machine",
    "streamfw.shared.returned": "streamfw.features.shared.requeued",
    "streamfw.sql": "streamfw.brokerkit.sql",
    "streamfw.sql.inserts": "streamfw.brokerkit.sql.own_inserts",
    "streamfw.sql.lookout": "streamfw.brokerkit.sql.poller",
    "streamfw.sql.passed_keys": "streamfw.brokerkit.sql.skip_marks",
    "streamfw.sql.units": "streamfw.brokerkit.sql.transactions",
    "streamfw.sqs": "streamfw.features.sqs",
    "streamfw.sqs.managing": "streamfw.features.sqs.management",
    "streamfw.store": "streamfw.contracts.store",
    "streamfw.store.caller_unit": "streamfw.brokerkit.store.caller_unit",
    "streamfw.store.conflicts": "streamfw.brokerkit.store.conflicts",
    "streamfw.store.host": "streamfw.brokerkit.store.sync_test_thread",
    "streamfw.store.naming": "streamfw.brokerkit.store.store_name",
    "streamfw.store.own_commits": "streamfw.contracts.store.commit_filter",
    "streamfw.store.permits": "streamfw.contracts.limits",
    "streamfw.store.time_limits": "streamfw.brokerkit.store.time_limits",
    "streamfw.subscription": "streamfw.contracts.subscription",
    "streamfw.supervisor": "streamfw.cli.supervisor",
    "streamfw.supervisor.parent": "streamfw.cli.supervisor.signals",
    "streamfw.tables": "streamfw.brokerkit.own_tables",
    "streamfw.tables.commands": "streamfw.brokerkit.own_tables.admin_logic",
    "streamfw.tables.filling": "streamfw.brokerkit.own_tables.role_values",
    "streamfw.tables.letters": "streamfw.brokerkit.own_tables.dead_letters",
    "streamfw.tables.locked": "streamfw.brokerkit.own_tables.row_locks",
    "streamfw.tables.retries": "streamfw.brokerkit.own_tables.retry_memory",
    "streamfw.tables.rules": "streamfw.brokerkit.own_tables.validation",
    "streamfw.unique": "streamfw.contracts.unique",
}
"""Modules and folders that have moved as a whole. The longest old path that fits decides."""

_IN_MANUALS: Final = {
    "streamfw.inbox.marks",
    "streamfw.limit",
    "streamfw.outbox.relay_registry",
    "streamfw.outbox.store",
    "streamfw.outbox.tracked_messages",
    "streamfw.scheduling.store",
    "streamfw.shared.contracts",
    "streamfw.sqs.contracts",
    "streamfw.store.few_connections",
    "streamfw.store.jobs",
    "streamfw.store.offsets",
    "streamfw.store.permits",
    "streamfw.store.sql",
    "streamfw.store.transactions",
    "streamfw.tables.routes",
    "streamfw.unique",
}
"""Old paths that the manual of a release taught. They give no warning."""

_QUIET: Final = {*_IN_MANUALS, "streamfw.runtime.offload.child", "streamfw.outcome"}
"""Also internal names without a public successor, and the module that a running process of an earlier release
names when it starts a child."""

_NAMES: Final = {
    "streamfw": {
        "streamfw.app": "AppHealth",
        "streamfw.broker": "Broker Capabilities Connection DeadLetters Delivery Health Position PumpControl Settlement "
        "Source Subscription UnitOfWork",
        "streamfw.codec": "Codec JsonCodec MsgpackCodec RawCodec",
        "streamfw.errors": "ArgumentError Blocked BrokerClosed BrokerError BrokerRefused BrokerUnavailable BuildError "
        "ConfigError DecodeError LeaseLost MessageError NotRunning OutcomeUnknown PartitionRevoked Rejected "
        "ReplyTimeout SettleError StaleDelivery TooLarge Unavailable Unroutable Unsupported WorkerDied",
    },
    "streamfw.config": {
        "streamfw.brokerkit.option_errors": "WrongOptions choices_of near refuse",
        "streamfw.config.brokers": "options_for schemes",
        "streamfw.config.reading": "read",
    },
    "streamfw.outbox.outbox": {"streamfw.outbox.outbox_unit": "OutboxUnit"},
    "streamfw.publishing.path": {
        "streamfw.engine.publishing.transmitter": "send",
        "streamfw.vocabulary.publish_options": "outgoing",
    },
    "streamfw_postgres.consume.claiming": {"streamfw.brokerkit.leases.claims": "Claimed"},
    "streamfw_postgres.consume.host": {"streamfw.brokerkit.leases.isolation": "Neighbour"},
    "streamfw.outcome": {"streamfw.outcome.policy": "Policy", "streamfw.outcome.reading": "as_outcome is_outcome"},
    "streamfw_postgres.consume.settling": {"streamfw.brokerkit.leases.outcome_writer": "lease_lost"},
    "streamfw_postgres.consume.statements": {"streamfw.brokerkit.leases.table": "BACK DEAD DEFER DONE RETRY"},
    "streamfw_postgres.consume.deliveries": {"streamfw.brokerkit.leases.rows": "Claim OpenRows new_token"},
    "streamfw_postgres.sessions.settings": {"streamfw.brokerkit.store.time_limits": "limit_reached"},
    "streamfw_rabbit": {"streamfw_postgres": "PostgresOffsets"},
}
"""Modules that still exist, and where some of their names went."""

_RENAMED: Final = {
    "streamfw.subscriber.Options": "streamfw.vocabulary.declaration.SubscriberOptions",
    "streamfw.urls.Options": "streamfw.brokerkit.urls.BrokerOptions",
    "streamfw.broker.Placed": "streamfw.deprecated.removed.Placed",
    "streamfw.injection.Injector": "streamfw.deprecated.removed.Injector",
    "streamfw.urls.host_and_port": "streamfw.brokerkit.urls._host_and_port",
}

_SUCCESSORS: Final = {
    "streamfw.broker.Placed": "streamfw.broker.NamesQueue",
    "streamfw.injection.Injector": "streamfw.component.Component",
    "streamfw.urls.host_and_port": "streamfw.brokerkit.urls.UrlReader",
}
"""The names that a warning advises, where the old object is only kept for old programs."""


def homes_of(module: str) -> list[str]:
    """Return the modules that have the names of an old module now. For any other name, the list is empty."""
    if module in _MODULES:
        return _MODULES[module].split()
    old = module
    while old and old not in _MOVED:
        old = old.rpartition(".")[0]
    if not old:
        return []
    return [_MOVED[old] + module.removeprefix(old)]


def moved(module: str, name: str, stacklevel: int = 3) -> Any:
    """Return what `name` was in `module`, for its ``__getattr__``. Raises `AttributeError`."""
    old = f"{module}.{name}"
    if any(path == old or path.startswith(f"{old}.") for path in _IN_MANUALS):  # as in ``streamfw.store.jobs.JobStore``
        return import_module(old)
    homes = [home for home, names in _NAMES.get(module, {}).items() if name in names.split()]
    homes += homes_of(module)
    if name == "__all__" and homes:
        return [one for home in homes for one in _exported_by(import_module(home))]
    for new in [_RENAMED[old]] if old in _RENAMED else [f"{home}.{name}" for home in homes]:
        home, _, new_name = new.rpartition(".")
        if not name.startswith("__") and hasattr(import_module(home), new_name):
            if module not in _QUIET:
                warn(old, _SUCCESSORS.get(old, new), stacklevel)
            return getattr(sys.modules[home], new_name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def _exported_by(module: ModuleType) -> list[str]:
    if hasattr(module, "__all__"):
        return list(module.__all__)
    return [name for name in vars(module) if not name.startswith("_")]


def keep_names(module: str) -> None:
    """Let an imported module answer for the names that have left it."""
    vars(sys.modules[module])["__getattr__"] = partial(moved, module)
    if module == "streamfw_rabbit" and find_spec("asyncpg"):  # for ``import *``
        sys.modules[module].__all__.append("PostgresOffsets")
    if module in _QUIET:
        for names in _NAMES.get(module, {}).values():
            sys.modules[module].__all__.extend(names.split())


class _Finder:
    """Finds and loads the modules that are gone."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        homes = homes_of(name)
        if not homes:
            return None
        home = find_spec(homes[0])
        if home is None:
            return None
        is_package = home.submodule_search_locations is not None
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]  # importlib.abc loads slowly

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        homes = homes_of(name)
        if name in _IN_MANUALS and len(homes) == 1:
            sys.modules[name] = import_module(homes[0])  # the module itself, so that a patch of it takes effect
        else:
            keep_names(name)


def install() -> None:
    """Make the old modules importable."""
    finder = _Finder()
    sys.meta_path.insert(0, finder)  # first, because a folder with only a stale __pycache__ would count as a package
    # A real import would put this module in the place of the decorator with the same name.
    finder.exec_module(sys.modules.setdefault("streamfw.subscriber", ModuleType("streamfw.subscriber")))
