"""The features that a program asks for only when it runs, so that the build cannot check them."""

from __future__ import annotations

import ast
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from streamfw.broker import Broker
from streamfw.contracts.store.transactions import CallerTransactions
from streamfw.contracts.unique import UniqueMessages

REFUSED = "no"
_UNIQUE = "publish_unique, cancel, reschedule"
# Uses whose meaning depends on the broker.
UNIQUE_AT_ONCE = "publish_unique without a delay"
UNIQUE_LATER = "publish_unique with a delay or a window"
CHANGE = "cancel and reschedule"
OWN_ID = "message_id="


def providers(broker: Broker, has_store: bool) -> dict[str, str]:
    """Return who provides each feature: ``broker``, ``store``, or `REFUSED`. `has_store`: another broker is the app's
    store."""
    can = broker.capabilities
    storable = {
        "delay=": can.delay is not None,
        _UNIQUE: broker.offers(UniqueMessages),
        "using=": broker.offers(CallerTransactions),
    }
    own = {"priority=": can.priorities, "request": can.replies, "seek": can.seek, "TOMBSTONE": can.tombstones}
    found = {name: "broker" if has else REFUSED for name, has in (storable | own).items()}
    return found | dict.fromkeys(storable if has_store else (), "store")


def _features(call: ast.Call, name: str) -> Iterator[str]:
    keywords = {one.arg for one in call.keywords if not (isinstance(one.value, ast.Constant) and not one.value.value)}
    if "broker" in keywords:
        return
    if name.startswith("publish"):
        yield from (f"{option}=" for option in ("delay", "priority", "using") if option in keywords)
        if any(ast.unparse(argument).endswith("TOMBSTONE") for argument in call.args):
            yield "TOMBSTONE"
        if "message_id" in keywords:
            yield OWN_ID
    if name == "publish_unique":
        yield _UNIQUE
        yield UNIQUE_LATER if keywords & {"delay", "window"} else UNIQUE_AT_ONCE
    if name in ("cancel", "reschedule") and keywords & {"message_id", "unique_key"}:
        yield _UNIQUE
        yield CHANGE
    if name in ("request", "seek") and ast.unparse(call.func).removesuffix(f".{name}").endswith("app"):
        yield name


class Uses:
    """Searches the source of an app for such calls. It goes by names, so it can miss some, or mistake others for them.

    It reads the loaded modules of the working directory and of the packages of `modules`. `places`: where each feature
    is used.
    """

    def __init__(self, modules: Iterable[str]) -> None:
        self.places = defaultdict[str, list[str]](list)
        self._own = defaultdict[str, dict[str, str]](dict)  # by the name of a function, like `_called`
        self._called = defaultdict[str, set[str]](set)
        packages = {name.partition(".")[0] for name in modules}
        for name, module in sys.modules.copy().items():
            path = Path(getattr(module, "__dict__", {}).get("__file__") or "")
            local = path.is_relative_to(Path.cwd()) and "site-packages" not in path.parts
            if path.suffix == ".py" and not name.startswith("streamfw") and (local or name.split(".")[0] in packages):
                with suppress(OSError, SyntaxError):
                    self._search(ast.parse(path.read_bytes()), path.name)

    def _search(self, tree: ast.AST, file: str) -> None:
        functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
        inside = {node: function.name for function in functions for node in ast.walk(function)}
        for call in ast.walk(tree):
            if isinstance(call, ast.Call):
                name = call.func.attr if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", "")
                function = inside.get(call, "")
                self._called[function].add(name)
                for feature in _features(call, name):
                    self.places[feature].append(f"{file}:{call.lineno}")
                    self._own[function].setdefault(feature, self.places[feature][-1])

    def of(self, function: str) -> dict[str, str]:
        """Return the features that a function uses, also through those that it calls, each with one place."""
        reached = [function]
        found = dict[str, str]()
        for name in reached:
            found = self._own[name] | found
            reached += sorted(self._called[name] - {"", *reached})
        return found
