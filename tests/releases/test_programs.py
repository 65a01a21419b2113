"""Programs of the releases run on today's code."""

import json
import shutil

import pytest

from tests.newcomer.blocks import Page
from tests.public_names import offered_by

from .conftest import HERE, OLD_PYTHON, OLDEST, RELEASES, only, since
from .surface import breaks

# In one worker, each release is unpacked and compiled once.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("releases")]

# Their signatures do not show the old arguments. `test_old_names` calls them in the old way.
ADAPTED = (":Publisher.bind:", ":health_of:", "streamfw_kafka:Topic:")
# Steps of building an app or a broker, which no page of b6f9a05 named. The names exist, with other arguments.
INTERNAL = ("streamfw.handler:compile_call:", "streamfw.injection:Injected:", "streamfw.urls:OptionReader:")

# The examples of the first two releases have a race of their own: they create folders that another thread may be
# renaming. This is the mend of the third release.
RACY_FOLDERS = """
        for part in ("new", "groups", "kept", "kept/ready"):
            self.made(home / part)
"""
LOCKED_FOLDERS = """
        with locked(home / "lock", fcntl.LOCK_SH):  # a new group may be renaming them
            for part in ("new", "groups", "kept", "kept/ready"):
                self.made(home / part)
"""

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
if hasattr(server, "_application"):  # the names until 0.9
    of_dashboard, make_asgi_app = dashboard._web, server._application
else:
    of_dashboard, make_asgi_app = dashboard._starlette, server._make_asgi_app

for name, web in ("dashboard", of_dashboard), ("process", make_asgi_app(None, None, True)):
    for route in web.routes:
        for method in getattr(route, "methods", ["GET"]):
            print(name, method, route.path)
"""


def test_names_and_signatures(release):
    old = release.then(HERE / "surface.py", "members", stdin=json.dumps(offered_by(RELEASES[release.name])))
    new = release.now(HERE / "surface.py", "-", stdin=old, python=OLD_PYTHON)  # libraries give some signatures
    assert len(json.loads(old)) > 1000
    known = ADAPTED + INTERNAL if release.name == "b6f9a05" else ()
    assert [one for one in breaks(json.loads(old), json.loads(new)) if not any(part in one for part in known)] == []


def test_a_break_is_found():
    a, b = (["a", "POSITIONAL_OR_KEYWORD", True], ["b", "POSITIONAL_OR_KEYWORD", False])
    found = breaks({"f": [a], "g": None, "h": [a]}, {"f": [b, a], "h": []})
    assert list(found) == ["f: a has moved", "f: b is required", "g is gone", "h: a is gone"]


def test_commands_and_flags(release):
    old, new = (set(run("-c", COMMANDS).splitlines()) for run in (release.then, release.now))
    assert "streamfw dlq purge --all" in old
    assert old - new == set()


@since("d5b3f259")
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


@since(OLDEST, default=OLDEST)  # the oldest release has the oldest contracts
def test_the_broker_of_the_guide(release, tmp_path):
    if (example := release.folder / "examples/file_broker").exists():
        shutil.copytree(example, tmp_path, dirs_exist_ok=True)
    else:
        Page(release.folder / "docs/writing-a-broker.md").write(tmp_path)
        source = tmp_path / "filebroker.py"
        source.write_text(source.read_text().replace(RACY_FOLDERS, LOCKED_FOLDERS))
        assert LOCKED_FOLDERS in source.read_text()
    # A broker has to implement these two options, and b6f9a05 did not have them.
    known = "not test_strict_names and not test_a_retry_that_is_not_counted" if release.name == "b6f9a05" else ""
    arguments = ("-q", "--tb=short", "-o", "asyncio_mode=auto", "-k", known)
    assert " passed" in release.now("-m", "pytest", *arguments, cwd=tmp_path)


@only("495befe")
def test_a_store_that_is_offered_by_flags(release, tmp_path):
    """Its memory broker stands for a third party's, which offers the stores by flags."""
    shutil.copytree(release.packages / "streamfw/memory", tmp_path / "theirs")
    (tmp_path / "test_theirs.py").write_text("""
import pytest, theirs
from streamfw.inbox.marks import MarkStore
from streamfw.testing.conformance import StoreConformance

class TestTheirs(StoreConformance):
    @pytest.fixture
    def broker(self):
        broker = theirs.MemoryBroker()
        assert broker.offers(MarkStore) and not isinstance(broker.new_connection(), MarkStore)
        return broker
""")
    assert " passed" in release.now("-m", "pytest", "-q", "--tb=short", "-o", "asyncio_mode=auto", cwd=tmp_path)
