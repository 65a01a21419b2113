"""Detects that a program has two copies of its app.

If ``python worker.py`` runs a module that another module imports as ``worker``, Python executes the file twice. Each
execution creates an app, and only the one in ``__main__`` runs.
"""

from __future__ import annotations

import os
import sys


def second_copy(app: object) -> tuple[str, object] | None:
    """If the main module was imported again under its name, return ``module:name`` and the copy of `app` there."""
    main = sys.modules["__main__"]
    file = os.path.realpath(getattr(main, "__file__", None) or os.devnull)
    names = [name for name, value in vars(main).copy().items() if value is app]
    for module_name, module in sys.modules.copy().items() if names else ():
        found = vars(module) if type(module) is type(sys) else {}  # a look into a lazy module would load it
        if found.get(names[0], app) is not app and os.path.realpath(found.get("__file__") or "") == file:
            return f"{module_name}:{names[0]}", found[names[0]]
    return None


def main_module_of_copy(app: object) -> str | None:
    """If `app` is the second copy of an app in the main module, return its ``module:name``."""
    for value in list(vars(sys.modules["__main__"]).values()):
        if type(value) is type(app) and (found := second_copy(value)) and found[1] is app:
            return found[0]
    return None


def imported_twice(target: str) -> str:
    """Explain how the second copy at `target`, a ``module:name``, has come about, and how to avoid it."""
    return (
        f"The main module is imported again as {target.partition(':')[0]!r}, which creates a second copy of the app: "
        f"start it with `streamfw run {target}`, or call app.run() in another module that imports the app"
    )
