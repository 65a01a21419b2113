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
    "streamfw.ending": "streamfw.brokerkit.cancellation",
    "streamfw.handler": "streamfw.parameters streamfw.message streamfw.middleware streamfw.codec "
    "streamfw.build.signature",
    "streamfw.injection": "streamfw.build.injection",
    "streamfw.options": "streamfw.build.declaration_checks",
    "streamfw.positions": "streamfw.brokerkit.watermark",
    "streamfw.publisher": "streamfw.publishing.publisher",
    "streamfw.subscriber": "streamfw.declaration",
    "streamfw.sync_publisher": "streamfw.publishing.sync_publisher",
    "streamfw.urls": "streamfw.brokerkit.urls",
    "streamfw.annotations": "streamfw.bodies.annotations",
    "streamfw.app_process": "streamfw.app.process",
    "streamfw.app_run": "streamfw.app.run",
    "streamfw.app_snapshot": "streamfw.app.snapshot",
    "streamfw.cli.capture": "streamfw_postgres.cli.capture",
    "streamfw.cli.fleet": "streamfw.supervisor.fleet",
    "streamfw.cli.kafka": "streamfw_kafka.cli.kafka",
    "streamfw_kafka.consume.finished": "streamfw_kafka.protocol.finished",
    "streamfw.cli.lifeline": "streamfw.supervisor.lifeline",
    "streamfw.cli.parent": "streamfw.supervisor.parent",
    "streamfw.cli.postgres": "streamfw_postgres.cli.postgres",
    "streamfw.cli.postgres_inbox": "streamfw_postgres.cli.inbox",
    "streamfw.cli.postgres_log": "streamfw_postgres.cli.wal",
    "streamfw.cli.reload": "streamfw.supervisor.reload",
    "streamfw.cli.supervise": "streamfw.supervisor.supervise",
    "streamfw.cli.worker": "streamfw.supervisor.worker",
    "streamfw.django_setup": "streamfw.util.django_setup",
    "streamfw.functions": "streamfw.util.functions",
    "streamfw.marks": "streamfw.inbox.marks",
    "streamfw.printable": "streamfw.util.printable",
    "streamfw.pydantic_bodies": "streamfw.bodies.pydantic_bodies",
    "streamfw.scheduling.marks": "streamfw.scheduling.decorators",
    "streamfw.tracked_messages": "streamfw.outbox.tracked_messages",
    "streamfw_postgres.admin.history": "streamfw_postgres.history.reading",
    "streamfw_postgres.admin.inbox": "streamfw_postgres.inbox.status",
    "streamfw_postgres.admin.marks": "streamfw_postgres.inbox.marks",
    "streamfw_postgres.admin.tracked": "streamfw_postgres.outbox.tracked",
    "streamfw_postgres.consume.attempts": "streamfw.brokerkit.leases.attempts",
    "streamfw_postgres.consume.isolation": "streamfw.brokerkit.leases.suspects",
    "streamfw_postgres.consume.late_successes": "streamfw.brokerkit.leases.late_successes",
    "streamfw_postgres.consume.renewal": "streamfw.brokerkit.leases.renewal",
    "streamfw_postgres.consume.suspects": "streamfw.brokerkit.suspects streamfw.brokerkit.leases.suspects",
    "streamfw_postgres.schema.history": "streamfw_postgres.history.tables",
    "streamfw_postgres.schema.inbox": "streamfw_postgres.inbox.tables",
    "streamfw_postgres.schema.schedules": "streamfw_postgres.scheduling.tables",
    "streamfw_postgres.schema.table_copies": "streamfw_postgres.wal.table_copies",
    "streamfw_postgres.schema.tracked": "streamfw_postgres.outbox.tracked_tables",
    "streamfw_postgres.schema.unique": "streamfw_postgres.unique.tables",
    "streamfw_rabbit.stream.offsets": "streamfw.store.offsets",
    "streamfw_rabbit.stream.postgres_offsets": "streamfw_postgres.offsets",
}
"""Modules that are gone, and the modules that have their names now."""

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
    "streamfw_postgres.consume.claiming": {"streamfw.brokerkit.leases.claims": "Claimed"},
    "streamfw_postgres.consume.host": {"streamfw.brokerkit.leases.suspects": "Neighbour"},
    "streamfw_postgres.consume.settling": {"streamfw.brokerkit.leases.outcomes": "lease_lost"},
    "streamfw_postgres.consume.statements": {"streamfw.brokerkit.leases.table": "BACK DEAD DEFER DONE RETRY"},
    "streamfw_postgres.consume.deliveries": {"streamfw.brokerkit.leases.rows": "Claim OpenRows new_token"},
    "streamfw_postgres.sessions.settings": {"streamfw.store.time_limits": "limit_reached"},
    "streamfw_rabbit": {"streamfw_postgres": "PostgresOffsets"},
}
"""Modules that still exist, and where some of their names went."""

_RENAMED: Final = {
    "streamfw.subscriber.Options": "streamfw.declaration.SubscriberOptions",
    "streamfw.urls.Options": "streamfw.brokerkit.urls.BrokerOptions",
}

_REMOVED: Final = {
    "streamfw.broker.Placed": "streamfw.broker.NamesQueue",
    "streamfw.injection.Injector": "streamfw.component.Component",
    "streamfw.urls.host_and_port": "streamfw.brokerkit.urls.UrlReader",
}
"""The names in `removed`, and their successors."""


def moved(module: str, name: str, stacklevel: int = 3) -> Any:
    """Return what `name` was in `module`, for its ``__getattr__``. Raises `AttributeError`."""
    old = f"{module}.{name}"
    if old in _REMOVED:
        warn(old, _REMOVED[old], stacklevel)
        return getattr(import_module(f"{__package__}.removed"), name)
    homes = [home for home, names in _NAMES.get(module, {}).items() if name in names.split()]
    homes += _MODULES.get(module, "").split()
    if name == "__all__" and homes:
        return [one for home in homes for one in getattr(import_module(home), name, ())]
    for new in [_RENAMED[old]] if old in _RENAMED else [f"{home}.{name}" for home in homes]:
        home, _, new_name = new.rpartition(".")
        if not name.startswith("__") and hasattr(import_module(home), new_name):
            warn(old, new, stacklevel)
            return getattr(sys.modules[home], new_name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def keep_names(module: str) -> None:
    """Let an imported module answer for the names that have left it."""
    vars(sys.modules[module])["__getattr__"] = partial(moved, module)
    if module == "streamfw_rabbit" and find_spec("asyncpg"):  # for ``import *``
        sys.modules[module].__all__.append("PostgresOffsets")


class _Finder:
    """Finds and loads the modules that are gone."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name not in _MODULES:
            return None
        is_package = any(other.startswith(f"{name}.") for other in _MODULES)
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]  # importlib.abc loads slowly

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        keep_names(module.__name__)


def install() -> None:
    """Make the old modules importable."""
    finder = _Finder()
    sys.meta_path.insert(0, finder)  # first, because a folder with only a stale __pycache__ would count as a package
    # A real import would put this module in the place of the decorator with the same name.
    finder.exec_module(sys.modules.setdefault("streamfw.subscriber", ModuleType("streamfw.subscriber")))
