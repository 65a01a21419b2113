"""What ``streamfw check --all`` says about the options of a subscriber, and commands with wrong options."""

import importlib
import secrets
from pathlib import Path

import pytest

from tests.core.kept_broker import runner

APP = """
from streamfw import *
from streamfw_sqlite import QueueTable

app = App(name="default", broker="sqlite:///shop.db")
LEASED = dict(id="id", leased_until="until")

@app.subscriber({})
async def handle(row: dict) -> None: ...
"""


@pytest.fixture
def module(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("COLUMNS", "300")

    def write(text):
        name = f"shop_{secrets.token_hex(4)}"
        Path(f"{name}.py").write_text(text)
        importlib.invalidate_caches()
        return f"{name}:app"

    return write


@pytest.mark.parametrize(
    ("declaration", "texts"),
    [
        (
            "QueueTable('job', **LEASED)",
            ["copied to job.dead with the whole row, and deleted", "no delayed publishing"],
        ),
        ("QueueTable('job', **LEASED, done='done'), dead_letter=None", ["none: such a row is marked in done"]),
        ("QueueTable('job', **LEASED, on_dead='delete from job where id = :id')", ["`streamfw dlq` does not find"]),
        ("'orders', limit=Limit(5, per=60)", ["rate limits", "survive restarts"]),
        ("'orders', transactional=True, commit=SharedCommit(10, 0.1)", ["shared by up to 10 messages or 0.1 s"]),
    ],
)
def test_options_have_their_sentences(module, declaration, texts):
    code, said, errors = runner()("check", module(APP.format(declaration)), "--all")
    assert code == 0, errors
    for text in texts:
        assert text in said
    assert not Path("shop.db").exists()


ON_KAFKA = """
from streamfw import App

app = App(name="default", brokers=dict(default="kafka://127.0.0.1:1", db="sqlite:///shop.db"), store={store!r})

@app.subscriber("orders", transactional={transactional!r})
async def handle(row: dict) -> None: ...
"""


@pytest.mark.parametrize(
    ("store", "transactional", "covers_writes"), [(None, True, False), ("db", "default", False), ("db", True, True)]
)
def test_a_transaction_of_kafka_covers_only_publishes(module, store, transactional, covers_writes):
    code, said, errors = runner()("check", module(ON_KAFKA.format(store=store, transactional=transactional)))
    assert code == 0, errors
    assert ("only publishes to Kafka are covered" in said) != covers_writes
    assert ("App(store=..)" in said) != covers_writes
    assert "writes and the acknowledgement are one commit" not in said


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (["1", "--lines"], "--lines reads @FILE, or - for stdin"),
        (["1", "--from-line", "2"], "--from-line needs --lines"),
    ],
)
def test_lines_need_a_file(module, options, text):
    code, _, errors = runner()("publish", "orders", *options, "--broker", "sqlite:///shop.db")
    assert code == 1 and text in errors


def test_an_app_without_subscribers_has_no_groups(module):
    app = module("from streamfw import App\napp = App(broker='sqlite:///shop.db')")
    assert runner()("create-groups", app)[:2] == (0, f"{app} has no subscribers, so it has no groups.\n")
