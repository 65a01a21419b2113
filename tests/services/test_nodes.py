"""A shared node outlives the worker that has started it, and has ended only when its last thread has."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.helpers import eventually_blocking
from tests.services._rabbit_node import Node
from tests.services.steps import run

STARTER = """
import sys
from pathlib import Path
from types import SimpleNamespace
from tests.services import _kafka_nodes, _rabbit_node

home = Path(sys.argv[1])
_kafka_nodes.Node(1, home / "kafka").launch(SimpleNamespace(command=lambda *_, **__: ["sleep", "300"]), megabytes=1)
_rabbit_node.command = lambda *_: ["/bin/sh", "-c", "echo $$ >pid && exec sleep 300"]
_rabbit_node.Node(home / "rabbit")._launch()
"""


@pytest.mark.rabbit
def test_its_starter_ends_without_a_warning(tmp_path):
    for name in ("kafka", "rabbit"):
        (tmp_path / name).mkdir()
    command = [sys.executable, "-W", "error", "-c", STARTER, str(tmp_path)]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    nodes = [psutil.Process(int(file.read_text())) for file in tmp_path.glob("*/pid")]
    for node in nodes:
        node.kill()
    assert (done.returncode, done.stderr, len(nodes)) == (0, "", 2)


ENDS_THREAD_BY_THREAD = """
import ctypes, os, threading

os.read(0, 1)
threading.Thread(target=lambda: (os.read(0, 1), os._exit(0))).start()
ctypes.CDLL(None).pthread_exit(None)
"""


@pytest.mark.parametrize("ending", [Node.killing, Node.stopping])
def test_the_end_of_a_node_waits_for_its_last_thread(tmp_path, monkeypatch, ending):
    monkeypatch.setattr(Node, "signal", lambda *_: None)
    monkeypatch.setenv("HOME", str(tmp_path))
    with subprocess.Popen([sys.executable, "-c", ENDS_THREAD_BY_THREAD], stdin=subprocess.PIPE, bufsize=0) as server:
        (tmp_path / "pid").write_text(str(server.pid))
        steps = ending(Node(tmp_path))
        next(steps)
        server.stdin.write(b".")
        eventually_blocking(lambda: psutil.Process(server.pid).status() == psutil.STATUS_ZOMBIE, deadline=60)
        assert next(steps, None) is not None
        server.stdin.close()
        run(steps)
