"""The page of the benchmarks names the commit and the machine of its figures."""

import pytest
from msgspec.structs import replace

from benchmarks.harness import render
from benchmarks.harness.document import PUBLISHED, load

pytestmark = pytest.mark.slow


def page_of(**commits):
    runs = load(PUBLISHED)
    here = {key: getattr(runs["memory"], key) for key in ("machine", "python", "loop")}
    chosen = {name: replace(runs[name], commit=commit, **here) for name, commit in commits.items()}
    return " ".join(render.files(chosen)[render.DOCS / "project/benchmarks.md"].split())


def test_one_commit_and_one_machine():
    assert "All figures were measured at commit `12345678`, on one machine" in page_of(
        memory="1234567890ab", shared="1234567890ab"
    )


def test_sections_of_different_commits_are_named():
    page = page_of(memory="1234567890ab", shared="ba0987654321+")
    assert "**The figures come from 2 commits and one machine.**" in page
    assert "| Memory | `12345678` |" in page
    assert "| The shared reader | `ba098765` with uncommitted changes |" in page
