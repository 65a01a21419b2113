"""Prints signatures of the streamfw that it imports, as JSON, and compares two such lists.

With `members`, the input has public names, and the members of their classes are added. With `-`, the input is an
earlier output.
"""

import gc
import inspect
import json
import pkgutil
import sys
import warnings


def parameters(value):
    try:
        found = inspect.signature(value).parameters.values()
    except TypeError, ValueError, NameError:  # the last: a Struct with a type that is imported for checkers only
        return None
    return [[one.name, one.kind.name, one.default is not one.empty] for one in found]


def members(kind):
    own = [base for base in kind.__mro__ if base.__module__.startswith("streamfw")]
    # An `UnsupportedMethod` of 0.11.0 only raises an error with a hint, so no program uses it.
    names = {name for base in own for name, value in vars(base).items() if type(value).__name__ != "UnsupportedMethod"}
    return {name for name in names if not name.startswith(("_", "test_"))}


def with_members(paths):
    for path in paths:
        module, _, name = path.rpartition(".")
        yield f"{module}:{name}"
        if inspect.isclass(value := getattr(__import__(module, fromlist=[name]), name)):
            yield from (f"{module}:{name}.{member}" for member in members(value))


def describe(paths):
    found = {}
    for path in paths:
        try:
            value = pkgutil.resolve_name(path)
            # Only its broker creates a connection, so the class's constructor is internal.
            found[path] = None if path.endswith(".connection_type") else parameters(value)
        except ImportError, AttributeError:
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
    given = json.load(sys.stdin)
    print(json.dumps(describe(with_members(given) if sys.argv[1] == "members" else given)))
    gc.freeze()  # freeing all modules at the exit would take a fifth of the time
