"""A process of 2c68d70f divides a limit evenly, and today's reserves it. Together they keep it."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from itertools import accumulate

import pytest

from tests.helpers import eventually_blocking

from .conftest import HERE, repetition, since

# In one worker, each release is unpacked and compiled once.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("releases")]


class Deploy:
    def __init__(self, release, directory, arguments):
        self._release, self._directory, self._arguments = release, directory, arguments
        (directory / "log").touch()

    @contextmanager
    def process(self, name):
        env = os.environ | (self._release.variables if name == "old" else {})
        command = [sys.executable, HERE / "limited.py", self._directory, name, *self._arguments]
        with subprocess.Popen(command, env=env, cwd=self._directory, stdin=subprocess.PIPE, bufsize=0) as process:
            try:
                eventually_blocking(lambda: f"started {name}" in self.log(), 120)
                yield process
                process.stdin.close()
                assert process.wait() == 0
            finally:
                process.kill()

    def log(self):
        return (self._directory / "log").read_text().splitlines()

    def count(self, what):
        return sum(line.startswith(what) for line in self.log())

    def running(self):
        """Return how many handlers ran after each line of the log."""
        return list(accumulate(line.startswith("begin") - line.startswith("end") for line in self.log()))


@pytest.fixture
def url(kind, request, tmp_path):
    if kind == "sqlite":
        return f"sqlite:///{tmp_path}/released.db?synchronous=normal"
    if kind == "postgres":
        return f"{request.getfixturevalue('database').dsn}&auto_migrate=true"
    return request.getfixturevalue("mysql").url


@since("2c68d70f", default="2c68d70f")  # later releases reserve, like today's code
@pytest.mark.parametrize(
    ("kind", "order"),
    [("sqlite", ""), repetition("postgres", "key"), repetition("postgres", ""), repetition("mysql", "")],
)
@pytest.mark.parametrize(
    ("first", "limits"),
    [
        ("old", "8"),
        repetition("new", "8 4"),
        repetition("old", "8 4"),
        repetition("old", "1"),
        repetition("new", "1"),
    ],
)
def test_an_old_and_a_new_process_keep_a_limit_together(release, url, order, first, limits, tmp_path):
    limit, hold = int(limits.split()[0]), tmp_path / "hold"
    part = limit // int(limits.split()[-1])  # 2c68d70f holds whole parts of the limit, even if it uses half of one
    deploy = Deploy(release, tmp_path, [url, order, *limits.split()])
    hold.touch()
    with ExitStack() as processes:
        publisher = processes.enter_context(deploy.process(first))
        publisher.stdin.write(b"100\n")
        eventually_blocking(lambda: deploy.count("begin") == limit)
        processes.enter_context(deploy.process("new" if first == "old" else "old"))
        time.sleep(1.5)  # for a handler that must not begin
        hold.unlink()
        eventually_blocking(lambda: deploy.count("end") == 100, 120)
        hold.touch()
        publisher.stdin.write(b"100\n")
        eventually_blocking(lambda: deploy.running()[-1] > limit - part)
        time.sleep(1.5)  # for a handler that must not begin
        hold.unlink()
        eventually_blocking(lambda: deploy.count("end") == 200, 120)
    assert max(deploy.running()) == limit
    assert deploy.count("begin new") or limit == 1, "only a process without a share may stand by"
