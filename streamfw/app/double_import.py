"""Detects that a program has two copies of its app.

If ``python worker.py`` runs a module that another module imports as ``worker``, Python executes the file twice. Each
execution creates an app, and only the one in ``__main__`` runs.
"""

import os
import sys


def find_second_copy(app: object) -> tuple[str, object] | None:
    """If the main module was imported again under its name, return ``module:name`` and the copy of `app` there."""
    main = sys.modules["__main__"]
    file = os.path.realpath(getattr(main, "__file__", None) or os.devnull)
    # The app's variable names in `__main__`.
    app_names = [name for name, value in vars(main).copy().items() if value is app]
    if app_names:
        for module_name, module in sys.modules.copy().items():
            # Inspect only plain modules, because reading an attribute of a lazy module would load it.
            namespace = vars(module) if type(module) is type(sys) else {}
            # The copy is a module from the same file, in which the app's variable holds another object.
            if (
                namespace.get(app_names[0], app) is not app
                and os.path.realpath(namespace.get("__file__") or "") == file
            ):
                return f"{module_name}:{app_names[0]}", namespace[app_names[0]]
    return None


def import_path_if_second_copy(app: object) -> str | None:
    """If `app` is the second copy of an app in the main module, return its ``module:name``."""
    for value in list(vars(sys.modules["__main__"]).values()):
        if type(value) is type(app) and (copy := find_second_copy(value)) and copy[1] is app:
            return copy[0]
    return None


def explain_double_import(import_path: str) -> str:
    """Explain how the second copy at `import_path`, a ``module:name``, has come about, and how to avoid it."""
    return (
        f"The main module is imported again as {import_path.partition(':')[0]!r}, which creates a second copy of the "
        f"app: start it with `streamfw run {import_path}`, or call app.run() in another module that imports the app"
    )
