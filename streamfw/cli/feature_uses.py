"""Finds the broker features that a program requests only when it runs, so that the build cannot check them.

An example is ``publish(.., delay=)``. ``streamfw check --broker`` uses this to show which calls the other broker would
refuse, or treat differently. A feature is identified by the text that the command prints for it.

There are two halves. `feature_providers` says which features a broker has. `FeatureUses` parses the app's source to
find the calls that use them. A store is a database beside the broker, which can supply some features that the broker
lacks.
"""

import ast
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from streamfw.broker import Broker
from streamfw.contracts.store.transactions import CallerTransactions
from streamfw.contracts.unique import UniqueMessages

REFUSED = "no"  # the provider of a feature that neither the broker nor a store has
_UNIQUE_MESSAGES = "publish_unique, cancel, reschedule"
# Uses whose meaning depends on the broker.
UNIQUE_AT_ONCE = "publish_unique without a delay"
UNIQUE_LATER = "publish_unique with a delay or a window"
CANCEL_AND_RESCHEDULE = "cancel and reschedule"
OWN_MESSAGE_ID = "message_id="


def feature_providers(broker: Broker, has_store: bool) -> dict[str, str]:
    """Map each feature to its provider: ``broker``, ``store``, or `REFUSED`.

    `has_store` says that the app has a store that is not this broker.
    """
    capabilities = broker.capabilities
    store_can_supply = {
        "delay=": capabilities.delay is not None,
        _UNIQUE_MESSAGES: broker.offers(UniqueMessages),
        "using=": broker.offers(CallerTransactions),
    }
    broker_only = {
        "priority=": capabilities.priorities,
        "request": capabilities.replies,
        "seek": capabilities.seek,
        "TOMBSTONE": capabilities.tombstones,
    }
    by_feature = {
        name: "broker" if is_supported else REFUSED for name, is_supported in (store_can_supply | broker_only).items()
    }
    # A store takes over its three features even if the broker has them too.
    return by_feature | dict.fromkeys(store_can_supply if has_store else (), "store")


def _features_of_call(call: ast.Call, function_name: str) -> Iterator[str]:
    """Yield the features that a call uses. A call with ``broker=`` has none, because it names its own broker."""
    # The call's keyword arguments. One with a false constant, such as delay=0, does not use its feature.
    keywords = {
        keyword.arg
        for keyword in call.keywords
        if not (isinstance(keyword.value, ast.Constant) and not keyword.value.value)
    }
    if "broker" in keywords:
        return
    if function_name.startswith("publish"):
        yield from (f"{option}=" for option in ("delay", "priority", "using") if option in keywords)
        if any(ast.unparse(argument).endswith("TOMBSTONE") for argument in call.args):
            yield "TOMBSTONE"
        if "message_id" in keywords:
            yield OWN_MESSAGE_ID
    if function_name == "publish_unique":
        yield _UNIQUE_MESSAGES
        yield UNIQUE_LATER if keywords & {"delay", "window"} else UNIQUE_AT_ONCE
    if function_name in ("cancel", "reschedule") and keywords & {"message_id", "unique_key"}:
        yield _UNIQUE_MESSAGES
        yield CANCEL_AND_RESCHEDULE
    # These method names are common, as in `file.seek()`, so they count only on an object whose name ends in "app".
    if function_name in ("request", "seek") and ast.unparse(call.func).removesuffix(f".{function_name}").endswith(
        "app"
    ):
        yield function_name


class FeatureUses:
    """Searches the source of an app for the calls that use such features.

    It compares only the names of functions and keywords, so it can miss a use, or mistake an unrelated call for one. It
    reads the loaded modules of the working directory and of the packages of `modules`. `locations` maps each feature to
    the ``file:line`` of its uses.
    """

    def __init__(self, modules: Iterable[str]) -> None:
        self.locations = defaultdict[str, list[str]](list)
        # Function name -> feature -> the location of its first use.
        self._direct_uses = defaultdict[str, dict[str, str]](dict)
        self._callees = defaultdict[str, set[str]](set)  # function name -> the names of the functions that it calls
        packages = {name.partition(".")[0] for name in modules}
        for name, module in sys.modules.copy().items():
            path = Path(getattr(module, "__dict__", {}).get("__file__") or "")
            is_local = path.is_relative_to(Path.cwd()) and "site-packages" not in path.parts
            if (
                path.suffix == ".py"
                and not name.startswith("streamfw")
                and (is_local or name.split(".")[0] in packages)
            ):
                with suppress(OSError, SyntaxError):
                    self._scan_module(ast.parse(path.read_bytes()), path.name)

    def _scan_module(self, tree: ast.AST, file: str) -> None:
        """Record the features that each function of a module uses, and the names that it calls."""
        functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
        # `ast.walk` yields outer functions first, so a node ends up with its innermost function.
        enclosing_function = {node: function.name for function in functions for node in ast.walk(function)}
        for call in ast.walk(tree):
            if isinstance(call, ast.Call):
                name = call.func.attr if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", "")
                function = enclosing_function.get(call, "")  # "" for a call at the top level
                self._callees[function].add(name)
                for feature in _features_of_call(call, name):
                    self.locations[feature].append(f"{file}:{call.lineno}")
                    self._direct_uses[function].setdefault(feature, self.locations[feature][-1])

    def used_by(self, function: str) -> dict[str, str]:
        """Return the features that a function uses, directly or through the functions that it calls, each with one
        location.
        """
        reached = [function]
        uses = dict[str, str]()
        # A breadth-first search of the call graph: the list grows during the loop. The nearest use of a feature wins.
        for name in reached:
            uses = self._direct_uses[name] | uses
            reached += sorted(self._callees[name] - {"", *reached})
        return uses
