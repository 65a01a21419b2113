"""The start warns of a variable that the code overrides, and of a placeholder that nothing expands."""

from pathlib import Path
from weakref import WeakValueDictionary

import pytest

from streamfw import App
from streamfw.app import arguments
from streamfw.memory import MemoryBroker
from streamfw.testing import TestApp
from tests.unit.kept_broker import runner

VARIABLE = "STREAMFW_BROKERS__DEFAULT__URL"


@pytest.fixture(autouse=True)
def own_process(monkeypatch, tmp_path):
    monkeypatch.setattr(arguments, "_ARGUMENTS_OF_ALL_APPS", WeakValueDictionary())
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def outside_tests(monkeypatch):
    monkeypatch.setattr(arguments, "_is_under_pytest", lambda: False)


def warnings_of(app: App) -> str:
    return "\n".join(text for _, text in app.likely_mistakes(whole_process=False))


@pytest.mark.parametrize("name", ["default", "db"])
async def test_the_code_wins_over_a_variable_and_says_so(name, monkeypatch, caplog, outside_tests):
    variable = f"STREAMFW_BROKERS__{name.upper()}__URL"
    monkeypatch.setenv(variable, "sqlite:///hunter2.db")
    app = App(brokers={"default": "memory://", "db": MemoryBroker()})
    async with TestApp(app):
        assert variable not in caplog.text
    async with app.running():
        assert app.broker(name).process_local
    assert caplog.text.count(f"{variable} is ignored") == 1
    assert "hunter2" not in caplog.text


@pytest.mark.parametrize("url", [None, "sqlite:///shop.db", "sqlite:///shop.db?synchronous=normal"])
def test_a_variable_that_one_app_uses_is_not_ignored(url, monkeypatch, outside_tests):
    monkeypatch.setenv(VARIABLE, "sqlite:///shop.db")
    apps = [App(broker=url), App(broker="memory://")]
    assert list(map(warnings_of, apps)) == ["", ""]


def test_a_test_is_not_sent_to_the_real_broker(monkeypatch):
    monkeypatch.setenv(VARIABLE, "sqlite:///shop.db")
    assert warnings_of(App(broker="memory://")) == ""


def test_the_command_line_overrides_on_purpose(monkeypatch, outside_tests):
    monkeypatch.setenv(VARIABLE, "sqlite:///shop.db")
    app = App()
    app.use("memory://", origin="--broker")
    assert warnings_of(app) == ""


@pytest.mark.parametrize("value", ["${HUNTER}", "$HUNTER", "a${HUNTER:-2}", "key:$HUNTER", "user:$HUNTER@host"])
def test_a_placeholder_stays_text_and_the_named_variable_works(value, monkeypatch):
    Path("streamfw.toml").write_text(f'http_token = "{value}"')
    app = App(broker="memory://")
    assert app.settings.http_token == value
    assert "set STREAMFW_HTTP_TOKEN" in warnings_of(app) and "HUNTER" not in warnings_of(app)
    assert "set STREAMFW_HTTP_TOKEN" in runner()("dashboard", "--broker", "memory://")[2]

    monkeypatch.setenv("STREAMFW_HTTP_TOKEN", "$2b$12$ABC")
    assert warnings_of(App(broker="memory://")) == ""


def test_a_placeholder_instead_of_a_url():
    Path("streamfw.toml").write_text('[brokers.default]\nurl = "${DATABASE_URL}"')
    with pytest.raises(ExceptionGroup, match=f"set {VARIABLE}"):
        App().build()
    assert f"set {VARIABLE}" in runner()("status")[2]
