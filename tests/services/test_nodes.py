"""A shared node outlives the worker that has started it, if another one uses it for longer."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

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
