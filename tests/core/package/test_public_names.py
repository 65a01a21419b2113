"""The list of public names agrees with the code and the manual. `tests/releases` compares it with the releases."""

import inspect
import re
import sys
from types import ModuleType

import pytest

import streamfw
import streamfw.errors
from tests.public_names import LIST, names_in

DOCS = LIST.parents[1]
ROOT = DOCS.parent
LISTED = set(names_in())

MISSING = object()


def value_of(path: str) -> object:
    """Return what ``from module import name`` gives, or `MISSING`."""
    module, _, name = path.rpartition(".")
    try:
        return getattr(__import__(module, fromlist=[name]), name, MISSING)
    except ModuleNotFoundError:
        return MISSING


def test_no_name_has_two_lines() -> None:
    assert len(LISTED) == len(names_in())


@pytest.mark.slow
def test_each_listed_name_can_be_imported() -> None:
    assert [path for path in sorted(LISTED) if value_of(path) is MISSING] == []


@pytest.mark.slow
def test_the_signatures_of_public_functions_can_be_read() -> None:
    """FastAPI and many decorators call `inspect.signature`, which raises for a name under ``TYPE_CHECKING``."""
    unreadable = set()
    for path in LISTED:
        value = value_of(path)
        members = [member for name, member in inspect.getmembers_static(value) if name == "__init__" or name[0] != "_"]
        for function in filter(inspect.isfunction, members if isinstance(value, type) else [value]):
            try:
                inspect.signature(function)
            except NameError:
                unreadable.add(function.__qualname__)
    assert unreadable == {"register", "RabbitBroker.aio_pika"}  # these name libraries that are imported only when used


def test_a_module_with_a_public_name_exports_its_listed_names_and_no_others() -> None:
    values = {path: value_of(path) for path in sorted(LISTED)}
    modules = {path.rpartition(".")[0] for path in LISTED}
    exports = {module: sys.modules[module].__all__ for module in modules if hasattr(sys.modules[module], "__all__")}
    exported = {f"{module}.{name}" for module, names in exports.items() for name in names}
    assert exported - LISTED == set(), f"take these out of `__all__`, or make them public in {LIST.name}"
    others = [path for path in LISTED - exported if path.rpartition(".")[0] in exports]
    assert [path for path in others if not isinstance(values[path], ModuleType)] == []


def test_the_api_pages_have_the_public_names_and_no_others() -> None:
    pages = "".join(page.read_text() for page in DOCS.glob("reference/api*.md"))
    entries = set(re.findall(r"^- \*\*([\w.]+)\*\*", pages, re.M))
    entries |= {f"streamfw.errors.{name}" for name in streamfw.errors.__all__ if name[0].isupper()}  # in errors.md
    assert entries - LISTED == set(), f"these are not in {LIST.name}"

    def identity(path: str) -> tuple[str, int]:
        """Several modules may export one object. It needs only one entry."""
        return path.rpartition(".")[2], id(value_of(path))

    described = {identity(path) for path in entries}
    described.add(identity("streamfw.integrations.dishka.FromDishka"))  # Dishka's own name, in Dishka's manual
    objects = [path for path in sorted(LISTED) if not isinstance(value_of(path), ModuleType)]
    assert [path for path in objects if identity(path) not in described] == [], "add these to an API page"


def test_the_manual_and_the_examples_teach_only_public_names() -> None:
    files = [ROOT / "README.md", *DOCS.rglob("*.md"), *ROOT.glob("examples/**/*.py"), *ROOT.glob("examples/**/*.md")]
    text = "\n".join(file.read_text() for file in files)
    taught = set()
    for module, names in re.findall(r"^ *from (streamfw\S*) import (\([^)]*\)|[\w, ]+)", text, re.M):
        taught |= {f"{module}.{name.split()[0]}" for name in names.strip("()").split(",") if name.strip()}
    for names, module in re.findall(r"^\| (`[A-Z].*?`) \| `([\w.]+)` \|", _table_of_contracts(), re.M):
        taught |= {f"streamfw.{module}.{name}" for name in re.findall(r"\w+", names)}
    for path in set(re.findall(r"\b(streamfw\w*(?:\.\w+)+)", text)):  # also modules, tables and metrics
        value = value_of(path)
        if value is not MISSING and not isinstance(value, ModuleType):
            taught.add(path)
    assert {"streamfw.App", "streamfw.contracts.logs.Logs", "streamfw.observe.JsonFormatter"} <= taught
    assert taught - LISTED == set()


def _table_of_contracts() -> str:
    page = (DOCS / "reference/api-extensions.md").read_text()
    return page.partition("| contract | in `streamfw.` | gives |")[2].partition("\n\n")[0]
