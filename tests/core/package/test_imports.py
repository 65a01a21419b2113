"""The layers of the packages: allowed imports, and no circles between files or folders."""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path

import pytest

import streamfw

# In one worker, each file is parsed once.
pytestmark = [pytest.mark.xdist_group("imports"), pytest.mark.slow]

ROOT = Path(streamfw.__file__).parent.parent
_BACK_ENDS = ("kafka", "mysql", "nats", "postgres", "rabbit", "redis", "sqlite")
PACKAGES = ("streamfw", *(f"streamfw_{name}" for name in _BACK_ENDS))

ENGINE = ("streamfw.engine", "streamfw.app")
PRODUCTS = ("streamfw.brokerkit.shared", "streamfw.features.sqs", "streamfw.memory", "streamfw.debezium")

# Who must not import what, beyond the layers; each name stands for everything below it. Type-only imports count.
FORBIDDEN = {
    **dict.fromkeys(ENGINE, PRODUCTS),
    **dict.fromkeys(("streamfw.cli", "streamfw.dashboard"), ("streamfw.memory",)),  # see `Broker.process_local`
    **dict.fromkeys(PACKAGES[1:], ("streamfw.engine",)),
    "streamfw.engine.runtime": ("streamfw.engine.assembly", "streamfw.engine.publishing"),
    "streamfw.engine.publishing": ("streamfw.engine.assembly",),
    "streamfw_rabbit.amqp": ("streamfw_rabbit.consume", "streamfw_rabbit.publish"),
}


@cache
def files() -> Mapping[str, Path]:
    """All modules of the packages, by name."""
    found = {}
    for package in PACKAGES:
        for path in (ROOT / package).rglob("*.py"):
            parts = path.relative_to(ROOT).with_suffix("").parts
            found[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = path
    return found


@cache
def imported(module):
    return tuple(_imported(module))


def _imported(module: str) -> Iterator[str]:
    """The modules that a module imports, also for types only, and also inside functions."""
    path = files()[module]
    package = module if path.name == "__init__.py" else module.rpartition(".")[0]
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in files())
        elif isinstance(node, ast.ImportFrom):
            above = package.split(".")[: len(package.split(".")) + 1 - node.level] if node.level else []
            base = ".".join([*above, *([node.module] if node.module else [])])
            for alias in node.names:
                whole = f"{base}.{alias.name}"
                if whole in files() or base in files():
                    yield whole if whole in files() else base


def circles(graph: Mapping[str, set[str]]) -> list[tuple[str, ...]]:
    """The groups of nodes that reach each other."""
    reached: dict[str, set[str]] = {}
    for start in graph:
        found, left = set[str](), [start]
        while left:
            for other in graph.get(left.pop(), ()):
                if other not in found:
                    found.add(other)
                    left.append(other)
        reached[start] = found
    return sorted({tuple(sorted(b for b in reached[a] if a in reached.get(b, ()))) for a in graph} - {()})


def entry_of(module, folder):
    """The file or subfolder of `folder` that has `module`."""
    return ".".join(module.split(".")[: folder.count(".") + 2])


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("package", PACKAGES)
def test_no_files_import_each_other(package):
    graph = {module: set(imported(module)) - {module} for module in files() if module.partition(".")[0] == package}
    assert circles(graph) == []


@pytest.mark.parametrize("package", PACKAGES)
def test_no_entries_of_a_folder_import_each_other(package):
    found = []
    for folder, path in files().items():
        if path.name != "__init__.py" or folder.partition(".")[0] != package:
            continue
        graph = defaultdict(set)
        for module in files():
            if module.startswith(f"{folder}."):
                inside = {entry_of(other, folder) for other in imported(module) if other.startswith(f"{folder}.")}
                graph[entry_of(module, folder)] |= inside - {entry_of(module, folder)}
        found += circles(graph)
    assert found == []


@pytest.mark.parametrize(("who", "what"), FORBIDDEN.items())
def test_the_layers(who: str, what: tuple[str, ...]) -> None:
    wrong = [
        f"{module} imports {other}"
        for module in files()
        if module == who or module.startswith(f"{who}.")
        for other in imported(module)
        if any(other == layer or other.startswith(f"{layer}.") for layer in what)
    ]
    assert wrong == []


def test_an_underscore_means_one_thing() -> None:
    """Only `streamfw.testing` has private modules: their names are shared by a public package and its parts."""
    private = {module for module in files() if any(part.startswith("_") for part in module.split(".")[1:])}
    assert {
        module for module in private if not module.startswith(("streamfw.testing.", "streamfw.cli.__main__"))
    } == set()


def layers():
    """The row of each entry of the core in the table of `architecture.md`, and whether that row prints it in bold."""
    page = (ROOT / "docs/project/architecture.md").read_text().partition("## Layers")[2].partition("\n## ")[0]
    rows = [line.split("|")[1] for line in page.partition("| entries | job |")[2].splitlines() if line.startswith("| ")]
    return {
        name: (number, bool(bold))
        for number, row in enumerate(rows)
        for bold, name in re.findall(r"(\*\*)?`(\w+)/?`", row)
    }


def test_each_import_leads_to_a_lower_row_of_the_page():
    row = {name: number for name, (number, _) in layers().items()}
    core = {module: module.split(".")[1] for module in files() if module.startswith("streamfw.")}
    assert row.keys() == set(core.values())
    upwards = [
        f"{module} imports {other}"
        for module, entry in core.items()
        for other in imported(module)
        if other in core and core[other] != entry and row[core[other]] <= row[entry]
    ]
    assert upwards == []


def test_the_top_has_the_public_modules_and_at_most_eight_others():
    pages = [page for page in (ROOT / "docs").rglob("*.md") if not page.name.startswith("architecture")]
    named = set(re.findall(r"\bstreamfw\.(\w+)", "".join(page.read_text() for page in pages)))
    others = {name for name, (_, is_bold) in layers().items() if is_bold}
    assert len(others) <= 8
    assert layers().keys() - others - named == set()


@pytest.mark.parametrize("package", PACKAGES)
def test_a_package_imports_no_other_broker(package: str) -> None:
    own = [module for module in files() if module.partition(".")[0] == package]
    assert {other.partition(".")[0] for module in own for other in imported(module)} == {"streamfw", package}
