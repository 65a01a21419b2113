"""``streamfw dashboard``, and the demo with its dashboard."""

import re
import signal
import subprocess
import sys
from contextlib import contextmanager

import httpx
import pytest

from streamfw.observe.http.server import listen_on
from tests.features.commands.cli_kit import commands_on
from tests.helpers import eventually_blocking

from .kit import text_of

pytestmark = pytest.mark.slow


@contextmanager
def started(*arguments):
    """Yield a function that reads a page of the program."""
    with subprocess.Popen([sys.executable, "-m", *arguments], stdout=subprocess.PIPE, text=True) as process:
        try:
            link = re.search(r"http://127\.0\.0\.1:\d+/login\?token=\S+", process.stdout.readline())[0]
            url = link.partition("login")[0]
            with httpx.Client(base_url=url, trust_env=False, timeout=60, follow_redirects=True) as browser:
                assert browser.get("/").status_code == 401
                assert browser.get(link).url == url
                yield lambda path: text_of(browser.get(path))
            process.send_signal(signal.SIGINT)
            assert process.wait(120) in (0, 130)
        finally:
            process.kill()


@pytest.mark.long
def test_the_command_serves_until_ctrl_c(tmp_path):
    with started("streamfw.cli", "dashboard", "--broker", f"sqlite:///{tmp_path}/none.db", "--listen", "0") as read:
        eventually_blocking(lambda: "there is no database at" in read(""))


def test_a_token_of_the_user_is_never_printed(tmp_path, monkeypatch):
    monkeypatch.setenv("STREAMFW_HTTP_TOKEN", "hunter2")
    monkeypatch.setattr("uvicorn.Server.run", lambda server, sockets: None)
    monkeypatch.setattr("streamfw.cli.dashboard.configure_logging", lambda *options: None)
    run = commands_on("sqlite:///shop.db", tmp_path, monkeypatch, columns=300)
    code, out, error = run("dashboard", "--listen", "0")
    assert code == 0 and "The dashboard is at" in out
    assert "hunter2" not in out + error and "token=" not in out


@pytest.mark.long
def test_the_demo_has_live_traffic():
    with started("examples.webhooks", "--dashboard") as read:
        eventually_blocking(lambda: re.search(r"webhook .* (idle|working|busy) .* ≤", read("subscribers")))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--listen", "shop"], "--listen 'shop': an address and a port"),
        (["--listen", "TAKEN"], "cannot be used"),
        (["--path", "//shop.example"], "as in /queues"),
        (["--process", "shop"], "streamfw run --http"),
        (["--broker", "memory://"], "live in one process"),
    ],
)
def test_mistakes(options, words, tmp_path, monkeypatch):
    monkeypatch.delenv("STREAMFW_HTTP_TOKEN", raising=False)
    run = commands_on("sqlite:///shop.db", tmp_path, monkeypatch, columns=300)
    with listen_on("127.0.0.1", 0) as taken:
        code, _, error = run("dashboard", *(one.replace("TAKEN", str(taken.getsockname()[1])) for one in options))
    assert code == 1 and words in error
