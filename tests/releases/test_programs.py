"""Programs of the supported releases run on today's code."""

import json
import shutil

import pytest

from tests.public_names import offered_by

from .conftest import HERE, OLD_PYTHON, RELEASES
from .surface import breaks

# In one worker, each release is unpacked and compiled once.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("releases")]

COMMANDS = """
import typer
from streamfw.cli.program import program

def walk(command, path):
    for parameter in command.params:
        for option in parameter.opts:
            print(path, option if option.startswith("-") else "ARGUMENT")
    for name, inner in getattr(command, "commands", {}).items():
        walk(inner, f"{path} {name}")

walk(typer.main.get_command(program), "streamfw")
"""

ROUTES = """
from streamfw import App
from streamfw.dashboard.application import Dashboard
from streamfw.observe.http import server

dashboard = Dashboard(App())
for name, web in ("dashboard", dashboard._starlette), ("process", server._make_asgi_app(None, None, True)):
    for route in web.routes:
        for method in getattr(route, "methods", ["GET"]):
            print(name, method, route.path)
"""


def test_names_and_signatures(release):
    old = release.then(HERE / "surface.py", "members", stdin=json.dumps(offered_by(RELEASES[release.name])))
    new = release.now(HERE / "surface.py", "-", stdin=old, python=OLD_PYTHON)  # libraries give some signatures
    assert len(json.loads(old)) > 1000
    assert list(breaks(json.loads(old), json.loads(new))) == []


def test_a_break_is_found():
    a, b = (["a", "POSITIONAL_OR_KEYWORD", True], ["b", "POSITIONAL_OR_KEYWORD", False])
    found = breaks({"f": [a], "g": None, "h": [a]}, {"f": [b, a], "h": []})
    assert list(found) == ["f: a has moved", "f: b is required", "g is gone", "h: a is gone"]


def test_commands_and_flags(release):
    old, new = (set(run("-c", COMMANDS).splitlines()) for run in (release.then, release.now))
    assert "streamfw dlq purge --all" in old
    assert old - new == set()


def test_http_routes(release):
    old = set(release.then("-c", ROUTES).splitlines())
    new = set(release.now("-c", ROUTES).splitlines())
    assert {"dashboard POST /login", "process GET /metrics"} <= old
    assert old - new == set()


def test_the_demo(release):
    assert json.loads(release.now("-m", "examples.webhooks", "--rounds", "1", "--json"))["differences"] == []


def test_the_pages(release, tmp_path):
    (tmp_path / "test_pages.py").write_text(f"""
import pathlib, pytest
from tests.newcomer.test_docs import empty_directory, test_the_blocks_of_a_page_run as _run

PAGES = sorted(pathlib.Path({str(release.folder)!r}).glob("docs/**/*.md"))
PAGES.sort(key=lambda page: page.name == "sentry.md")  # last, because Sentry patches libraries for good

# The files of the tutorial change from step to step.
@pytest.mark.parametrize("page", [page for page in PAGES if page.name != "tutorial.md"], ids=str)
async def test_page(page, empty_directory):
    await _run(page, empty_directory)
""")
    output = release.now("-m", "pytest", "-q", "--tb=short", "-o", "asyncio_mode=auto", cwd=tmp_path, SENTRY_DSN="")
    assert " passed" in output


def test_the_broker_of_the_guide(release, tmp_path):
    shutil.copytree(release.folder / "examples/file_broker", tmp_path, dirs_exist_ok=True)
    assert " passed" in release.now("-m", "pytest", "-q", "--tb=short", "-o", "asyncio_mode=auto", cwd=tmp_path)
