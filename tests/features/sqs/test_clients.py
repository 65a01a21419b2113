"""Celery and the SDKs for JavaScript and Java, each with signatures."""

import subprocess
import sys
import time

import pytest

from tests.helpers import eventually_blocking

from .kit import Queue, environment
from .sdks import HERE, class_path, node_modules

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.xdist_group("sqs")]


def run(*command, **variables):
    done = subprocess.run(command, env=environment(**variables), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.long
@pytest.mark.tools
def test_javascript(server):
    assert run("node", HERE / "javascript/client.cjs", server.url, NODE_PATH=str(node_modules())) == "ok"


@pytest.mark.long
@pytest.mark.tools
def test_java(server):
    assert run("java", "-ea", "-cp", class_path(HERE / "java/pom.xml"), HERE / "java/Client.java", server.url) == "ok"


def test_a_celery_worker(server, tmp_path):
    variables = {"AWS_ENDPOINT_URL": server.url, "PYTHONPATH": str(HERE)}
    run(sys.executable, "-m", "celery_app", **variables)
    command = [
        "-m",
        "celery",
        "-A",
        "celery_app",
        "worker",
        "--concurrency",
        "1",
        "--prefetch-multiplier",
        "30",
        "-Q",
        "celery,celery.fifo",
    ]
    queues = [Queue(server, name) for name in ("celery", "celery.fifo")]
    assert [queue.counts() for queue in queues] == [(12, 0, 0)] * 2

    def finished():
        assert worker.poll() is None
        time.sleep(0.2)
        return all(queue.counts() == (0, 0, 0) for queue in queues)

    with subprocess.Popen([sys.executable, *command], cwd=tmp_path, env=environment(**variables)) as worker:
        try:
            eventually_blocking(finished, 120)
        finally:
            worker.terminate()
    plain, ordered = (list(map(int, (tmp_path / name).read_text().split())) for name in ("plain", "ordered"))
    assert sorted(plain) == ordered == list(range(12))
