"""Programs of the supported releases run on today's code."""

import json
import shutil

import pytest

from tests.public_names import names_in

from .history import HERE, OLD_PYTHON
from .surface import breaks
from .upgrade_steps import CHANGED_SIGNATURES, UPGRADE_STEPS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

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

dashboard = Dashboard(App(), token="any")
process = server._make_asgi_app(*[None] * server._make_asgi_app.__code__.co_argcount)
for name, web in ("dashboard", dashboard._starlette), ("process", process):
    for route in web.routes:
        for method in getattr(route, "methods", ["GET"]):
            print(name, method, route.path)
"""


def test_names_and_signatures(release):
    names = names_in(release.folder / "docs/reference/public-names.txt")
    old = release.then(HERE / "surface.py", "members", stdin=json.dumps(names))
    new = release.now(HERE / "surface.py", "-", stdin=old, python=OLD_PYTHON)  # libraries give some signatures
    assert len(json.loads(old)) > 1000
    assert set(breaks(json.loads(old), json.loads(new))) == set(CHANGED_SIGNATURES.get(release.name, []))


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


def test_the_demo(release, tmp_path):
    shutil.copytree(release.folder / "examples", tmp_path / "examples")
    report = release.now("-m", "examples.webhooks", "--rounds", "1", "--json", cwd=tmp_path)
    assert json.loads(report)["differences"] == []


def try_pages(run, pages):
    """Return the checks of each page with their errors. `run` is a method of `Release`."""
    return json.loads(run(HERE / "trying_pages.py", *pages, SENTRY_DSN=""))


def new_errors(before, now):
    """Return the errors of the checks that passed on the release. Some apps need a broker that a try does not have."""
    return {check: error for check, error in now.items() if error is not None and before.get(check) is None}


def edited(page, steps, copy):
    text = page.read_text()
    for step in steps:
        assert text.count(step.old) == 1, step
        text = text.replace(step.old, step.new)
    copy.write_text(text)
    return copy


def assert_refused_and_upgraded(release, name, tmp_path):
    """Check that a page is refused, and that it works after its upgrade steps."""
    page = release.folder / name
    steps = UPGRADE_STEPS[release.name][name]
    (before,) = try_pages(release.then, [page])
    after_one = [edited(page, [step], tmp_path / f"{number}.md") for number, step in enumerate(steps)]
    unedited, *partly, upgraded = try_pages(release.now, [page, *after_one, edited(page, steps, tmp_path / "all.md")])

    def refusals_in(checks):
        found = set()
        for error in new_errors(before, checks).values():
            advised = {step for step in steps if step.refusal in error}
            assert advised, error
            found |= advised
        return found

    assert refusals_in(unedited) == set(steps)
    for step, checks in zip(steps, partly, strict=True):
        assert step not in refusals_in(checks)
    assert new_errors(before, upgraded) == {}
    assert upgraded.keys() >= before.keys()


@pytest.mark.timeout(1200)  # it runs all pages, each in a process
def test_the_pages(release, tmp_path):
    pages = [release.folder / "README.md", *sorted(release.folder.glob("docs/**/*.md"))]
    pages.remove(release.folder / "docs/tutorial.md")  # its files change from step to step
    for name in UPGRADE_STEPS.get(release.name, {}):
        assert_refused_and_upgraded(release, name, tmp_path)
        pages.remove(release.folder / name)
    pages = [page for page in pages if "```python" in page.read_text()]

    today = dict(zip(pages, try_pages(release.now, pages), strict=True))
    assert sum(list(checks.values()).count(None) for checks in today.values()) > 250

    failing = [page for page, checks in today.items() if any(checks.values())]
    for page, before in zip(failing, try_pages(release.then, failing), strict=True):
        assert new_errors(before, today[page]) == {}, page
        assert today[page].keys() >= before.keys(), page


@pytest.mark.parametrize(
    ("example", "command"),
    [
        ("any_broker", "-m pytest -q -o asyncio_mode=auto"),
        ("any_broker", "-m streamfw.cli check shop:app"),
        pytest.param("checkout", "demo.py", marks=pytest.mark.long),
        ("django_documents", "manage.py test"),
        ("django_documents", "manage.py streamfw check scans.handlers:app"),
        ("live_orders", "-m streamfw.cli check live:app"),
    ],
)
def test_an_example(release, example, command, tmp_path):
    shutil.copytree(release.folder / "examples" / example, tmp_path, dirs_exist_ok=True)
    release.now(*command.split(), cwd=tmp_path)


@pytest.mark.postgres
@pytest.mark.parametrize(
    ("example", "command"),
    [
        ("deploy", "-m streamfw.cli check shop:app"),
        ("django_orders", "manage.py streamfw check bookshop.handlers:app"),
        ("fastapi_orders", "-m pytest -q"),
        ("kafka_to_postgres", "-m streamfw.cli check copying:app"),
        ("scraper", "-m streamfw.cli check scraper:app"),
    ],
)
def test_an_example_with_postgres(release, example, command, database, tmp_path):
    shutil.copytree(release.folder / "examples" / example, tmp_path, dirs_exist_ok=True)
    urls = dict.fromkeys(["DATABASE_URL", "TEST_DATABASE_URL", "STREAMFW_BROKERS__DEFAULT__URL"], database.dsn)
    release.now(*command.split(), cwd=tmp_path, **urls)


@pytest.mark.long
def test_the_broker_of_the_guide(release, tmp_path):
    shutil.copytree(release.folder / "examples/file_broker", tmp_path, dirs_exist_ok=True)
    assert " passed" in release.now("-m", "pytest", "-q", "--tb=short", "-o", "asyncio_mode=auto", cwd=tmp_path)
