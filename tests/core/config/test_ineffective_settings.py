"""The start warns of a variable that the code overrides, and of a placeholder that nothing expands."""

import re
from pathlib import Path
from weakref import WeakValueDictionary

import pytest

from streamfw import App, subscriber
from streamfw.app import arguments
from streamfw.memory import MemoryBroker
from streamfw.testing import TestApp
from tests.core.kept_broker import runner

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


@pytest.mark.parametrize("value", ["$HUNTER", "key:$HUNTER", "user:$HUNTER@host"])
def test_a_placeholder_stays_text_and_the_named_variable_works(value, monkeypatch):
    Path("streamfw.toml").write_text(f'http_token = "{value}"')
    app = App(broker="memory://")
    assert app.settings.http_token == value
    assert "set STREAMFW_HTTP_TOKEN" in warnings_of(app) and "HUNTER" not in warnings_of(app)
    assert "set STREAMFW_HTTP_TOKEN" in runner()("dashboard", "--broker", "memory://")[2]

    monkeypatch.setenv("STREAMFW_HTTP_TOKEN", "$2b$12$ABC")
    assert warnings_of(App(broker="memory://")) == ""


@pytest.mark.parametrize(
    ("line", "variable"),
    [
        ('http_token = "${HUNTER}"', "HTTP_TOKEN"),
        ('name = "shop-${HUNTER:-dev}"', "NAME"),
        ('outbox_aliases = ["kafka://old:9092", "kafka://${HUNTER}"]', "OUTBOX_ALIASES"),
        ('subscribers.ship.group = "${HUNTER}"', "SUBSCRIBERS__SHIP__GROUP"),
        ('brokers.db.url = "sqlite:///${HUNTER}.db"', "BROKERS__DB__URL"),
        ('brokers.db = {url = "mysql://me@db/shop", password = "${HUNTER}"}', "BROKERS__DB__PASSWORD"),
    ],
)
def test_braces_are_refused_in_a_file_and_are_text_in_the_environment(line, variable, monkeypatch):
    @subscriber("orders")
    async def ship(order: int) -> None: ...

    Path("streamfw.toml").write_text(line)
    with pytest.raises(ExceptionGroup, match=f"is not expanded: set STREAMFW_{variable} to") as refused:
        App(ship, broker="memory://").build()
    assert len(refused.value.exceptions) == 1 and "HUNTER" not in str(refused.value)

    monkeypatch.setenv(f"STREAMFW_{variable}", re.findall('"(.*?)"', line)[-1])
    App(ship, broker="memory://").build()


def test_braces_that_the_code_overrides_are_accepted():
    Path("streamfw.toml").write_text('name = "${NAME}"\nbrokers.default.url = "${URL}"')
    assert App(name="shop", broker="memory://").build().refusals == []


def test_a_command_reaches_what_is_stored_under_braces():
    Path("streamfw.toml").write_text('store = "default"\nbrokers.default.url = "sqlite:///${NAME}.db"')
    assert runner()("publish", "orders", "1")[0] == 0
    assert "orders" in runner()("status")[1]


@pytest.mark.slow
def test_the_dashboard_does_not_take_braces_as_its_token(monkeypatch):
    Path("streamfw.toml").write_text('http_token = "${TOKEN}"')
    monkeypatch.setattr("uvicorn.Server.run", lambda server, sockets: None)
    monkeypatch.setattr("streamfw.cli.dashboard.configure_logging", lambda *options: None)
    _, out, error = runner()("dashboard", "--broker", "sqlite:///shop.db", "--listen", "127.0.0.1:0")
    assert "/login?token=" in out and "${TOKEN}" not in out and "set STREAMFW_HTTP_TOKEN" in error


def test_a_placeholder_instead_of_a_url():
    Path("streamfw.toml").write_text('[brokers.default]\nurl = "${DATABASE_URL}"')
    with pytest.raises(ExceptionGroup, match=f"set {VARIABLE}"):
        App().build()
    assert f"set {VARIABLE}" in runner()("status")[2]
