"""Misspelt paths, proposed commands and files, on Postgres."""

import json
import re
import shlex
import subprocess
import sys

import pytest

from tests.features.commands.cli_kit import commands_on

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_looking_creates_no_embedded_database(tmp_path, monkeypatch):
    run = commands_on("postgres+embedded://dta", tmp_path, monkeypatch, columns=200)
    for command in ("status", "dlq", "peek a", "forget a", "postgres status", "postgres history a", "postgres slots"):
        code, _, error = run(*command.split())
        assert code == 1 and f"there is no database at {tmp_path / 'dta'}" in error
    assert not list(tmp_path.iterdir())
    assert "publishing creates it" in run("publish", "orders", "1")[2]
    assert "orders" in run("status")[1]


def test_the_advice_works_and_lines_arrive(database, tmp_path, monkeypatch):
    run = commands_on("memory://", tmp_path, monkeypatch, columns=200, secret=database.password)
    (tmp_path / "advised.py").write_text(
        f"from streamfw import App\napp = App(brokers={{'default': {database.dsn!r}}})"
    )
    (tmp_path / "orders").write_text("\r\n".join(map(str, range(2500))), "utf-8-sig")
    app = ("--app", "advised:app")
    advice = re.search("`streamfw (.*?)`", run("status", *app)[2])
    started = subprocess.run([sys.executable, "-m", "streamfw.cli", "run", app[1]], capture_output=True, check=False)
    assert advice[0] in started.stderr.decode()
    assert run(*shlex.split(advice[1]))[0] == 0
    assert run("publish", "orders", "@orders", "--lines", *app)[2] == "Published: 2,500 messages.\n"
    found = json.loads(run("peek", "orders", "--limit", "3000", "--json", *app)[1])
    assert [int(one["body"]) for one in found] == list(range(2500))
