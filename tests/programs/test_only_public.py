"""The programs and their tests know only what the manual's readers know."""

import ast
import re
from pathlib import Path

import pytest

from tests import public_names

HERE = Path(__file__).parent
PUBLIC = set(public_names.names_in())
PUBLIC_MODULES = {name.rpartition(".")[0] for name in PUBLIC}
PATCHING = {"mock", "monkeypatch", "setattr", "delattr", "modules", "__dict__", "__import__"}
WAITS = {f"tests.helpers.{name}" for name in ("PATIENCE", "eventually", "eventually_blocking")}

pytestmark = pytest.mark.slice


def is_ours(name):
    return name.startswith("streamfw")


def imports_of(node):
    """Return the local name and the full name of each thing that a statement imports."""
    match node:
        case ast.Import(names=names):
            return [(alias.asname or alias.name.partition(".")[0], alias.name) for alias in names]
        case ast.ImportFrom(module=str(module), names=names):
            return [(alias.asname or alias.name, f"{module}.{alias.name}") for alias in names]
    return []


def internal_uses(source):
    """Yield a description of each use of something internal."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = [pair for node in nodes for pair in imports_of(node)]
    ours = {local: full for local, full in imports if is_ours(full)}
    for _, full in imports:
        if is_ours(full) and full not in PUBLIC | PUBLIC_MODULES:
            yield f"imports {full}"
        if full.startswith("tests") and full not in WAITS and not full.startswith("tests.services"):
            yield f"imports {full}"
        if not PATCHING.isdisjoint(full.split(".")):
            yield f"patches with {full}"

    for node in nodes:
        match node:
            case ast.Name(id=name) | ast.Attribute(attr=name) | ast.arg(arg=name) if name in PATCHING:
                yield f"patches with {name}"
            case ast.Attribute(value=ast.Name(id="self")):
                pass
            case ast.Attribute(attr=name) if name.startswith("_") and not name.endswith("__"):
                yield f"reads {name}"
            case ast.Attribute(value=ast.Name(id=owner), ctx=ast.Store() | ast.Del()) if owner in {"app", *ours}:
                yield f"changes {owner}"
            case ast.Attribute(value=value, attr=name):
                first, dot, rest = ast.unparse(value).partition(".")
                owner = ours.get(first, "") + dot + rest
                if owner in PUBLIC_MODULES and f"{owner}.{name}" not in PUBLIC | PUBLIC_MODULES:
                    yield f"reads {owner}.{name}"
            case ast.Call(func=ast.Name(id="getattr"), args=[_, ast.Constant(value=str(name)), *_]):
                if name.startswith("_"):
                    yield f"reads {name}"
            case ast.Constant(value=str(text)) if re.search(r"\b(import|from) streamfw", text):
                yield "has a program in a string"
            case ast.Call(args=[ast.Constant(value=str(name)), *_]) if "import_module" in ast.unparse(node.func):
                if is_ours(name):
                    yield f"imports {name} by its name"


def test_no_file_imports_or_patches_anything_internal():
    files = [path for path in HERE.rglob("*.py") if path != Path(__file__)]
    assert len(files) > 20
    assert [f"{path.relative_to(HERE)} {use}" for path in files for use in internal_uses(path.read_text())] == []


@pytest.mark.parametrize(
    "source",
    [
        "from streamfw.engine.runtime.pump import Pump",
        "from streamfw.codec import undecoded",
        "import streamfw_postgres.private",
        "import streamfw; streamfw.engine",
        "from streamfw import codec; codec.undecoded",
        "importlib.import_module('streamfw.engine')",
        "app._current_run",
        "getattr(app, '_current_run')",
        "app.publish = print",
        "import streamfw; streamfw.codec.undecoded",
        "from tests.helpers import pumps_of",
        "run('python', '-c', 'import streamfw.engine')",
        "from streamfw import App; App.run = print",
        "from unittest.mock import patch",
        "def test(monkeypatch): ...",
        "setattr(app, 'run', print)",
        "sys.modules['streamfw']",
    ],
)
def test_the_check_finds(source):
    assert list(internal_uses(source))
