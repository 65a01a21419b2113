"""Reads in the source of a module what a name stands for. Nothing is imported."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterable, Iterator
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, resolve_name
from pkgutil import get_importer
from typing import Final

from django.apps import apps

_APIS: Final = ("django.tasks", "django.tasks.base", "django_tasks", "django_tasks.base")


def module_of(path: str) -> ModuleSpec | None:
    """Return the innermost module in a path, without its last name. The rest of the path may be classes."""
    first, *inner = path.split(".")[:-1]
    spec: ModuleSpec | None = (
        getattr(sys.modules[first], "__spec__", None) if first in sys.modules else find_spec(first)
    )
    for part in inner:
        if spec is None or (found := _spec_in(spec.submodule_search_locations or (), f"{spec.name}.{part}")) is None:
            break
        spec = found
    return spec


def source_of(spec: ModuleSpec) -> ast.Module:
    """Return the parsed source, which is empty if the module has none. Raises `SyntaxError`."""
    source = getattr(spec.loader, "get_source", lambda name: "")(spec.name)
    return ast.parse(source or "", spec.origin or spec.name)


def origins(module: ast.AST, spec: ModuleSpec, name: str) -> Iterator[str]:
    """Yield each path from which the module takes a name, by an import or an assignment outside its functions."""
    for node in ast.iter_child_nodes(module):
        if isinstance(node, ast.Import):
            for one in node.names:
                if (one.asname or one.name.partition(".")[0]) == name:
                    yield one.name if one.asname else name
        elif isinstance(node, ast.ImportFrom):
            source = resolve_name("." * node.level + (node.module or ""), spec.parent)
            for one in node.names:
                if (one.asname or one.name) in (name, "*"):
                    yield f"{source}.{one.name.replace('*', name)}"
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            if node.value is not None and name in map(ast.unparse, targets):
                yield f"{spec.name}.{ast.unparse(_without_using(node.value))}"
        elif not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef | ast.expr):
            yield from origins(node, spec, name)


def _without_using(value: ast.expr) -> ast.expr:
    while isinstance(value, ast.Call) and isinstance(value.func, ast.Attribute) and value.func.attr == "using":
        value = value.func.value
    return value


def _spec_in(folders: Iterable[str], name: str) -> ModuleSpec | None:
    finders = filter(None, map(get_importer, folders))
    return next(filter(None, (finder.find_spec(name) for finder in finders)), None)


def defines_task(module: ast.Module, name: str) -> bool:
    """Return whether a function with this name gets ``task`` as a decorator, or by ``other = task(name)``."""
    spellings = set(spellings_of_task(module))
    for node in ast.walk(module):
        makers: list[ast.expr] = []
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == name:
            makers = node.decorator_list
        elif isinstance(node, ast.Call):
            arguments = [*node.args, *(one.value for one in node.keywords)]
            if any(isinstance(one, ast.Name) and one.id == name for one in arguments):
                makers = [node]
        if any(ast.unparse(one).partition("(")[0] in spellings for one in makers):
            return True
    return False


def spellings_of_task(module: ast.Module) -> Iterator[str]:
    """Yield the names by which a module can reach ``task``: from Django, or by way of a module of the project."""
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            yield from (f"{one.asname or one.name}.task" for one in node.names if one.name in _APIS)
        elif isinstance(node, ast.ImportFrom):
            source = node.module or ""
            has_task = node.level > 0 or source in _APIS or apps.get_containing_app_config(source) is not None
            for one in node.names:
                if f"{source}.{one.name}" in _APIS:
                    yield f"{one.asname or one.name}.task"
                elif has_task and one.name in ("task", "*"):
                    yield one.asname or "task"
