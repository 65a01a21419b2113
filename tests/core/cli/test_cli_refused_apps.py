"""Commands that inspect or move data open an app that may not run."""

import sys
from pathlib import Path

import pytest

from tests.core.kept_broker import kept_url, runner

run = runner()
APP = """
from streamfw import App, every, subscriber
from streamfw.jobs import Jobs

@subscriber("orders")
async def ship(order: int) -> None: ...

@every(hours=1)
async def tidy() -> None: ...

app = App(ship, tidy, broker="sqlite:///shop.db", components=[Jobs("orders")])
"""
REFUSAL = 'name="default"'


@pytest.fixture(autouse=True)
def unnamed_app(tmp_path, monkeypatch):
    """An app that was deployed when it needed no name."""
    monkeypatch.setattr("streamfw.administration.pausing.wait_until_noticed", no_wait)
    with kept_url(tmp_path, monkeypatch):
        Path("refused.py").write_text(APP)
        monkeypatch.setenv("STREAMFW_NAME", "default")
        assert run("create-groups", "refused:app")[0] == 0
        assert run("publish", "orders", "1", "--app", "refused:app")[0] == 0
        monkeypatch.delenv("STREAMFW_NAME")
        del sys.modules["refused"]
        yield
    sys.modules.pop("refused", None)


async def no_wait():
    pass


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "result"),
    [
        ("status", "orders"),
        ("status --remaining", "1 waiting"),
        ("dlq", "no dead letters"),
        ("dlq list orders.dead", "is empty"),
        ("peek orders", "published"),
        ("purge orders --yes", "1 message deleted"),
        ("forget orders --yes", "1 message deleted"),
        ("forget orders --yes --broker sqlite:///shop.db", "1 message deleted"),
        ("pause orders", "Paused: orders for default"),
        ("resume orders", "Not paused: orders for default"),
        ("jobs list", "There are no jobs"),
        ("publish orders 2 --message-id second", "second"),
    ],
)
def test_a_command_opens_it_and_the_refusal_counts_again_afterwards(command, result):
    _, out, error = run(*command.split(), "--app", "refused:app")
    assert result in out, error
    with pytest.raises(ExceptionGroup, match=REFUSAL):
        sys.modules["refused"].app.build()


def test_its_document_can_be_printed():
    code, out, _ = run("asyncapi", "refused:app")
    assert (code, "orders" in out) == (0, True)


@pytest.mark.slow
def test_the_dashboard_opens_it(monkeypatch):
    monkeypatch.setattr("uvicorn.Server.run", lambda server, sockets: None)
    monkeypatch.setattr("streamfw.cli.dashboard.configure_logging", lambda *options: None)
    assert "The dashboard is at" in run("dashboard", "--app", "refused:app", "--listen", "127.0.0.1:0")[1]


@pytest.mark.parametrize("command", ["run", "check", "create-groups", "fire tidy --app"])
def test_commands_that_run_it_refuse(command):
    run("status", "--app", "refused:app")
    code, _, error = run(*command.split(), "refused:app")
    assert (code, REFUSAL in error) == (1, True)
