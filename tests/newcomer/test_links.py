"""The pages lead somewhere: links, anchors and install commands."""

import re

import pytest

from streamfw.vocabulary.declaration import SubscriberOptions

from .blocks import ROOT

PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.md")])


def prose(path):
    return re.sub(r"^```.*?^```", "", path.read_text(), flags=re.M | re.S)


def anchors(path):
    return {re.sub(r"[^\w -]", "", one.lower()).replace(" ", "-") for one in re.findall(r"^#+ (.*)", prose(path), re.M)}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links(page):
    broken = []
    for file, anchor in re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", re.sub(r"`[^`]*`", "", prose(page))):
        target = page.parent / file if file else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(f"{file}#{anchor}")
    assert broken == []


def test_no_install_command_names_a_package_on_pypi():
    files = [*PAGES, *ROOT.glob("examples/**/*.py"), ROOT / "examples/deploy/Dockerfile"]
    by_name = r"[ '\"]streamfw\[(?![\w,-]+\] @ git\+)|install streamfw"
    assert [str(file) for file in files if re.search(by_name, file.read_text())] == []


def test_every_option_is_listed():
    table = prose(ROOT / "docs/handlers.md").partition("## Every option")[2].partition("\n## ")[0]
    assert [name for name in SubscriberOptions.__annotations__ if f"`{name}`" not in table] == []
