"""Debian's Redis server. It starts in milliseconds, so each test has its own.

``python -m tests.services.redis run -- COMMAND...`` runs a command beside one. {url} in its arguments becomes the URL.
"""

import os
import secrets
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from ._command import run_with
from ._homes import Service, fail, free_port, register, run_directory, running

if TYPE_CHECKING:
    import redis

__all__ = ["DURABLE", "Redis", "own"]

DURABLE = {"appendonly": "yes", "appendfsync": "always"}


class Redis(Service):
    """A server with a password. `settings`: its configuration, with "_" for "-". With `tls_cert_file`, it speaks only
    TLS. With `sentinel monitor`, it is a sentinel. `TEST_REDIS_SERVER` names another program, such as
    ``valkey-server``."""

    marker = "redis"

    def __init__(self, home: Path, **settings: object) -> None:
        super().__init__(home)
        self.port, self._settings = 0, settings
        self.password = str(settings.get("requirepass") or secrets.token_hex(8))
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        return self.url_at(self.port)

    def url_at(self, port: int) -> str:
        """The URL by way of a proxy."""
        return f"redis://:{self.password}@127.0.0.1:{port}"

    def client(self) -> redis.Redis:
        """A client that is independent of streamfw. The demo starts this server without having that library."""
        import redis
        from redis.backoff import NoBackoff
        from redis.retry import Retry

        return redis.Redis("127.0.0.1", self.port, password=self.password, protocol=2, retry=Retry(NoBackoff(), 0))

    def version(self) -> str:
        with self.client() as client:
            said = client.info("server")
        return f"Valkey {said['valkey_version']}" if "valkey_version" in said else f"Redis {said['redis_version']}"

    def start(self) -> None:
        """Start it, on the same port and data as before. It may still be loading them afterwards."""
        for _ in range(5):  # another process may take a free port first
            port = self.port or free_port()
            if self._listens(port):
                self.port = port
                return
        fail(f"Redis does not start: {(self.home / 'log').read_text()[-2000:]}")

    def _listens(self, port: int) -> bool:
        program = shutil.which(os.environ.get("TEST_REDIS_SERVER", "redis-server"))
        if program is None:
            fail("the tests need Redis: apt-get install redis-server")
        ports = {"port": 0, "tls_port": port} if "tls_cert_file" in self._settings else {"port": port}
        # Apps refuse a server without an append-only file. A sentinel has none.
        storage = {} if "sentinel monitor" in self._settings else {"appendonly": "yes"}
        settings = {"bind": "127.0.0.1", **ports, "requirepass": self.password, "save": '""', **storage}
        settings |= self._settings
        (self.home / "conf").write_text("".join(f"{k.replace('_', '-')} {v}\n" for k, v in settings.items()))
        mode, ready = (["--sentinel"], "+monitor") if "sentinel monitor" in settings else ([], "Server initialized")
        with (self.home / "log").open("wb") as log:
            self.process = subprocess.Popen([program, "conf", *mode], cwd=self.home, stdout=log, process_group=0)
        (self.home / "pid").write_text(str(self.process.pid))
        while self.process.poll() is None:
            if ready in (self.home / "log").read_text():
                with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=10):
                    return True
            time.sleep(0.005)
        return False

    def kill(self) -> None:
        """SIGKILL."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def _start(self):
        self.start()
        yield 0.0

    def _end(self):
        self.kill()
        with suppress(OSError, ValueError, psutil.Error):  # of a run that was killed
            left = psutil.Process(int((self.home / "pid").read_text()))
            if self.process is None and Path(left.cwd()) == self.home.resolve():
                left.kill()
        yield 0.0


register("redis-", Redis)


@contextmanager
def own(run: Path, **settings: object) -> Iterator[Redis]:
    """A server that the caller may kill and start again."""
    with running(Redis(run / f"redis-{secrets.token_hex(6)}", **settings)) as server:
        yield server


if __name__ == "__main__":
    if sys.argv[1:3] != ["run", "--"] or len(sys.argv) < 4:
        sys.exit(__doc__)
    home = run_directory(f"command-{os.getpid()}") / "redis-command"
    sys.exit(run_with(lambda: Redis(home, **DURABLE), lambda server: server.url, sys.argv[3:], "TEST_REDIS_URL"))
