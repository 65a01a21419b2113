"""Finds the `App` for ``module:app`` on the command line."""

from __future__ import annotations

import difflib
import importlib
import inspect
import os
import pkgutil
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Final

import typer

from streamfw.app import App
from streamfw.config.reading import CONFIG
from streamfw.errors import StreamError
from streamfw.errors.task_methods import explain_task_method
from streamfw.util.django_setup import VARIABLE, has_tasks, set_up_django, task_aliases
from streamfw.util.signatures import signature_of
from streamfw.vocabulary.declaration import declarations

from .output import CommandError

TASKS: Final = "streamfw.integrations.django.tasks:app"


def tasks_app() -> str | None:
    """Return the name of the app for commands without one: that of Django's tasks, if the project has our backend."""
    if os.environ.get(VARIABLE):
        _import_from_here()
        with suppress(Exception):  # the command may have nothing to do with that project
            return TASKS if task_aliases() else None
    return TASKS if has_tasks() else None


def app_or_tasks(target: str | None, option: str = "") -> str:
    """Return `target`, or else `tasks_app`. Without both, the command line is wrong.

    `option` is the option that names the app, if the command does not take the app as an argument.
    """
    if target is None:
        _set_up()  # shows an error in Django's settings
    if (found := target or tasks_app()) is None:
        example = f"{option} shop:app".strip()
        raise typer.BadParameter(
            f"name the app, as in {example}. Only a Django project with our backend in TASKS can leave it out",
            param_hint=option or "MODULE:APP",
        )
    return found


def load_app(target: str, config: Path | None = None) -> App:
    """Return the app that `target` names: ``module:app``, ``package.module:holder.app``, or a function that returns it.

    The module may be in the working directory. `config`: the configuration file, which overrides the app's own.

    Raises `CommandError`, or a `StreamError` that the module raised on import.
    """
    if config is not None:
        # Also in the environment, for modules that read it themselves, and for child processes.
        os.environ[CONFIG] = str(config)
    module_name, colon, attribute = target.partition(":")
    _no_path(target, module_name)
    _set_up()
    module = _import(module_name)
    if not colon or not attribute:
        raise CommandError(f"{target!r} names a module; name the app in it, too{_example(module_name, module)}")
    app = _attribute(module_name, module, attribute)
    if config is not None:
        # The command line overrides App(config=..), just as --broker overrides App(brokers=..).
        app.configure(config)
    return app


def _import_from_here() -> None:
    here = os.getcwd()
    if here not in sys.path:
        sys.path.insert(0, here)


def _set_up() -> None:
    _import_from_here()
    try:
        set_up_django()
    except StreamError:
        raise
    except Exception as error:
        raise CommandError(_failed(os.environ[VARIABLE], error)) from error


def _no_path(target: str, module_name: str) -> None:
    if module_name.endswith(".py") or "/" in module_name or os.sep in module_name:
        parts = Path(module_name).with_suffix("").parts
        dotted = ".".join(part for part in parts if part not in (".", "..", "/", os.sep))
        raise CommandError(f"{target!r} is a path; name the module, as an import does: {dotted}:app")
    if not all(part.isidentifier() for part in module_name.split(".")):
        raise CommandError(f"{target!r} is not of the form module:app")


def _import(name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except StreamError:
        raise
    except ModuleNotFoundError as error:
        missing = error.name or ""
        if name == missing or name.startswith(f"{missing}."):
            raise CommandError(
                f"there is no module {missing!r} in {os.getcwd()} or where Python looks{_near_module(missing)}"
            ) from None
        raise CommandError(_failed(name, error)) from error
    except (Exception, SystemExit) as error:
        raise CommandError(_failed(name, error)) from error


def _near_module(missing: str) -> str:
    """Return a similar module name: one beside it, or one in a directory below."""
    parent, _, _ = missing.rpartition(".")
    where = list(getattr(sys.modules.get(parent), "__path__", ())) if parent else [os.getcwd()]
    prefix = f"{parent}." if parent else ""
    close = difflib.get_close_matches(missing, [prefix + found.name for found in pkgutil.iter_modules(where)], n=1)
    if close:
        return f"; did you mean {close[0]!r}?"
    return "" if parent else _below(missing)


def _below(missing: str) -> str:
    for found in sorted({path.parent for path in (*Path().glob(f"*/{missing}.py"), *Path().glob(f"*/{missing}/"))}):
        if (found / "__init__.py").exists():
            return f"; did you mean '{found}.{missing}'?"
        if (found / f"{missing}.py").exists() or (found / missing / "__init__.py").exists():
            return f"; it is in {found}{os.sep}: run the command there, or set PYTHONPATH={found}"
    return ""


def _failed(name: str, error: BaseException) -> str:
    """Describe an error by file and line, without source text, which may contain a password."""
    explain_task_method(error)
    frames = traceback.extract_tb(error.__traceback__)
    own = [
        frame for frame in frames if not frame.filename.startswith("<frozen importlib") and frame.filename != __file__
    ]
    own = [frame for frame in own if frame.filename != importlib.__file__]
    places = "".join(f"\n  {frame.filename}:{frame.lineno}, in {frame.name}" for frame in own)
    if isinstance(error, SyntaxError):
        places += f"\n  {error.filename}:{error.lineno}"
        error = type(error)(error.msg)
    return f"importing {name!r} failed: {type(error).__name__}: {error}{places}"


def _apps(module: ModuleType) -> list[str]:
    return [name for name, value in vars(module).items() if isinstance(value, App)]


def _example(module_name: str, module: ModuleType) -> str:
    apps = _apps(module)
    return f": {' or '.join(f'{module_name}:{app}' for app in apps)}" if apps else "; there is no App in it"


def _attribute(module_name: str, module: ModuleType, attribute: str) -> App:
    value: object = module
    for part in attribute.split("."):
        try:
            value = getattr(value, part)
        except AttributeError:
            raise CommandError(
                f"{module_name!r} has no {attribute!r}; {_what_there_is(attribute, _apps(module))}"
            ) from None
    if inspect.isfunction(value) and not declarations(value):  # not a handler
        value = _made(f"{module_name}:{attribute}", value)
    if not isinstance(value, App):
        kind = type(value).__name__
        raise CommandError(
            f"{module_name}:{attribute} is {'an' if kind[0].lower() in 'aeiou' else 'a'} {kind}, not an App; "
            f"{_what_there_is(attribute, _apps(module))}"
        )
    return value


def _made(target: str, factory: Callable[[], object]) -> object:
    """Call a function that creates the app."""
    named = [p for p in signature_of(factory).parameters.values() if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    required = [p.name for p in named if p.default is p.empty]
    if required:
        raise CommandError(f"{target} needs arguments ({', '.join(required)}), so it cannot create the app")
    try:
        return factory()
    except StreamError:
        raise
    except (Exception, SystemExit) as error:
        raise CommandError(_failed(target, error).replace("importing", "calling", 1)) from error


def _what_there_is(attribute: str, apps: Sequence[str]) -> str:
    if not apps:
        return "there is no App in it"
    close = difflib.get_close_matches(attribute, apps, n=1) if len(apps) > 1 else []
    return f"Apps in it: {', '.join(apps)}{f'; did you mean {close[0]!r}?' if close else ''}"
