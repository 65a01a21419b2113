"""Prints the public names and signatures of the streamfw that it imports, as JSON, and compares two such lists.

With `manual` it lists the `__all__` of each module that the pages in the working directory name, and what they import.
With `early` it lists the modules of `EARLY`. With `-`, it looks up the names of the list on its input.
"""

import gc
import importlib
import inspect
import json
import pkgutil
import re
import sys
import warnings
from pathlib import Path

# The public modules of b6f9a05 and 495befe. Everything below a name with a star counts too.
EARLY = """streamfw streamfw.administration streamfw.app streamfw.broker streamfw.brokerkit* streamfw.change
streamfw.codec streamfw.component streamfw.config streamfw.debezium streamfw.declaration streamfw.delivery
streamfw.ending streamfw.errors streamfw.handler streamfw.inbox streamfw.injection streamfw.integrations*
streamfw.lifespan streamfw.limit streamfw.marks streamfw.memory streamfw.message streamfw.middleware streamfw.observe*
streamfw.options streamfw.outbox streamfw.outcome streamfw.parameters streamfw.positions streamfw.publisher
streamfw.router streamfw.scheduling streamfw.subscriber streamfw.sync_publisher streamfw.testing
streamfw.testing.conformance streamfw.testing.synthetic streamfw.tracked_messages streamfw.unit_of_work streamfw.urls
streamfw_kafka streamfw_postgres streamfw_postgres.capture streamfw_postgres.embedded streamfw_rabbit""".split()  # noqa: SIM905


def early_modules():
    for entry in EARLY:
        try:
            module = importlib.import_module(entry.rstrip("*"))
        except ModuleNotFoundError:  # of the other release
            continue
        yield module
        if entry.endswith("*"):
            for found in pkgutil.iter_modules(module.__path__, f"{module.__name__}."):
                yield importlib.import_module(found.name)


def early_exports():
    return {(module.__name__, name) for module in early_modules() for name in getattr(module, "__all__", ())}


def manual_exports():
    pages = [page for page in (Path("README.md"), *Path("docs").rglob("*.md")) if page.name != "upgrading.md"]
    text = "".join(page.read_text() for page in pages)
    found = set()
    for module, imported in re.findall(r"^from (streamfw\S*) import ([\w, ]+)$", text, re.MULTILINE):
        found |= {(module, name.split()[0]) for name in imported.split(",")}
    for dotted in set(re.findall(r"\bstreamfw\w*(?:\.\w+)*", text)):
        parts = dotted.split(".")
        while parts and not _is_module(Path("packages", *parts)):
            parts.pop()
        if parts:
            module = ".".join(parts)
            found |= {(module, name) for name in getattr(importlib.import_module(module), "__all__", ())}
    return found


def _is_module(path):
    return path.is_dir() or path.with_suffix(".py").is_file()


def parameters(value):
    try:
        found = inspect.signature(value).parameters.values()
    except (TypeError, ValueError, NameError):  # the last: a Struct with a type that is imported for checkers only
        return None
    return [[one.name, one.kind.name, one.default is not one.empty] for one in found]


def members(kind):
    own = [base for base in kind.__mro__ if base.__module__.startswith("streamfw")]
    return {name for base in own for name in vars(base) if not name.startswith(("_", "test_"))}


def names(exports):
    for module, name in exports:
        yield f"{module}:{name}"
        if inspect.isclass(value := pkgutil.resolve_name(f"{module}:{name}")):
            yield from (f"{module}:{name}.{member}" for member in members(value))


def describe(paths):
    found = {}
    for path in paths:
        try:
            found[path] = parameters(pkgutil.resolve_name(path))
        except (ImportError, AttributeError):
            continue
    return found


def breaks(old, new):
    """Yield each way in which a call that worked with `old` fails with `new`."""
    for path, before in sorted(old.items()):
        if path not in new:
            yield f"{path} is gone"
        elif before is not None and new[path] is not None:
            yield from (f"{path}: {text}" for text in _signature_breaks(before, new[path]))


def _signature_breaks(before, after):
    now = {name: (place, kind) for place, (name, kind, _) in enumerate(after)}
    kinds = {kind for _, kind, _ in after}
    for place, (name, kind, _) in enumerate(before):
        if kind.startswith("VAR_") or kind == "POSITIONAL_ONLY":
            if kind not in kinds:
                yield f"{name} is gone"
        elif name not in now:
            if "VAR_KEYWORD" not in kinds:
                yield f"{name} is gone"
        elif kind == "POSITIONAL_OR_KEYWORD" and now[name] != (place, kind):
            yield f"{name} has moved"
    required = {name for name, _, optional in before if not optional}
    for name, kind, optional in after:
        if not optional and kind in ("POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY") and name not in required:
            yield f"{name} is required"


if __name__ == "__main__":
    warnings.simplefilter("ignore", DeprecationWarning)
    exports = {"early": early_exports, "manual": manual_exports}.get(sys.argv[1])
    print(json.dumps(describe(names(exports()) if exports else json.load(sys.stdin))))
    gc.freeze()  # freeing all modules at the exit would take a fifth of the time
