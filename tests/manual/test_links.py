"""The pages lead somewhere: links, anchors and install commands."""

import re
import tomllib

import pytest

from streamfw.vocabulary.declaration import SubscriberOptions

from .blocks import ROOT

PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.md")])
NAMED_PAGE = re.compile(r"\b(docs/[\w/-]+\.md)#?([\w-]*)")


def prose(path):
    return re.sub(r"^```.*?^```", "", path.read_text(), flags=re.M | re.S)


def anchors(path):
    return {re.sub(r"[^\w -]", "", one.lower()).replace(" ", "-") for one in re.findall(r"^#+ (.*)", prose(path), re.M)}


def links(page):
    """Return the file and the anchor of each link."""
    found = re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", re.sub(r"`[^`]*`", "", prose(page)))
    return [((page.parent / file).resolve() if file else page, anchor) for file, anchor in found]


def exists(target, anchor):
    return target.exists() and (not anchor or anchor in anchors(target))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links(page):
    assert [link for link in links(page) if not exists(*link)] == []


def test_every_page_is_linked_from_the_readme_or_from_the_contents():
    direct = {target for target, _ in links(ROOT / "README.md")}
    listed = {target for target, _ in links(ROOT / "docs/contents.md")}
    assert set(ROOT.glob("docs/**/*.md")) - direct - listed == set()


def test_every_page_that_the_source_names_exists():
    folders = ("streamfw*", "scripts", "examples", "benchmarks")
    files = [file for folder in folders for file in ROOT.glob(f"{folder}/**/*.py")]
    named = [(file, *page) for file in files for page in NAMED_PAGE.findall(file.read_text())]
    assert named
    assert [(file, page, anchor) for file, page, anchor in named if not exists(ROOT / page, anchor)] == []


def test_no_install_command_names_a_package_on_pypi():
    files = [*PAGES, *ROOT.glob("examples/**/*.py"), ROOT / "examples/deploy/Dockerfile"]
    by_name = r"[ '\"]streamfw\[(?![\w,-]+\] @ git\+)|install streamfw"
    assert [str(file) for file in files if re.search(by_name, file.read_text())] == []


def test_every_option_is_listed():
    table = prose(ROOT / "docs/handlers/options.md")
    assert [name for name in SubscriberOptions.__annotations__ if f"`{name}`" not in table] == []


def test_the_library_versions_are_those_that_the_package_requires():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    required = {}
    for extra, requirements in {"always": project["dependencies"], **project["optional-dependencies"]}.items():
        with_bounds = [requirement for requirement in requirements if ">=" in requirement]
        if with_bounds and extra != "all":
            required[extra] = with_bounds

    rows = re.findall(r"^\| `?([\w-]+)`? \| (`.*`) \|$", prose(ROOT / "docs/migrating/library-versions.md"), re.M)
    assert {extra: re.findall("`(.*?)`", cell) for extra, cell in rows} == required
