"""uvicorn judges the page on server-sent events."""

import os
import re
import socket
import subprocess
import sys

import httpx
import pytest

from tests.manual.blocks import ROOT, Page

PAGE = ROOT / "docs/handlers/broadcast.md"


@pytest.mark.slow
def test_the_app_drains_although_a_page_is_open(tmp_path):
    code = Page(PAGE).file("web.py")
    (tmp_path / "web.py").write_text(f"{code}\nimport logging\nlogging.basicConfig(level='INFO')")
    (command,) = re.findall(r"^\$ (.*)", PAGE.read_text(), re.MULTILINE)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        url = f"http://127.0.0.1:{listening.getsockname()[1]}/news"
        server = subprocess.Popen(
            [sys.executable, "-m", *command.split(), "--fd", str(listening.fileno())],
            pass_fds=[listening.fileno()],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            stderr=subprocess.PIPE,
            text=True,
        )
    with server, httpx.Client(timeout=60, trust_env=False) as client:
        try:
            with client.stream("GET", url) as page:
                lines = filter(None, page.iter_lines())
                assert [next(lines), next(lines)] == ["event: reload", "data:"]
                client.post(url, params={"text": "two\nlines"})
                assert next(lines) == r'data: "two\nlines"'
                server.terminate()
                assert "shop has stopped" in server.communicate(timeout=60)[1]
        finally:
            server.kill()
