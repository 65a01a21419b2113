"""The scenarios: each module or package in this folder is one.

It has ``scenario(loop)``, which returns a `Scenario`. It may have:

- ``HEADLINES``: its rows in the table of overheads in docs/project/benchmarks.md.
- ``section(run)``: its tables for docs/project/benchmarks.md, in place of the usual one.
- ``readme(run)``: the README's figures, which stay as they are without a published run. Its section opens the page.
- ``pages(runs)``: more files to render, as texts by their path below docs/. It gets all published runs, or none.

Rendering imports it, so it imports peers only when it runs.
"""

import pkgutil
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from benchmarks.harness import Headline

_FIRST = (
    "fastest",
    "once",
    "postgres",
    "mysql",
    "sqlite",
    "kafka",
    "rabbit",
    "redis",
    "nats",
    "memory",
    "transports",
    "log_readers",
    "steady",
)


def names() -> list[str]:
    """Return the names of all scenarios in the order of the page, without importing any."""
    found = sorted(one.name for one in pkgutil.iter_modules(__path__) if not one.name.startswith("_"))
    return [name for name in dict.fromkeys([*_FIRST, *found]) if name in found]


def module(name: str) -> ModuleType:
    """Import a scenario."""
    return import_module(f"{__name__}.{name}")


def headlines(name: str) -> list[Headline]:
    """Return a scenario's rows of the table of overheads."""
    return list(getattr(module(name), "HEADLINES", ()))
