"""A NATS server with JetStream. It starts in milliseconds, so each test has its own.

``python -m tests.services.nats build`` builds it from its makers' Go module, because Debian's is too old.
``python -m tests.services.nats run -- COMMAND...`` runs a command beside one. {url} in its arguments becomes the URL.
"""

import json
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from ._certificates import make_certificates
from ._command import run_with
from ._homes import Service, fail, free_port, register, run_directory, running

__all__ = ["Cluster", "Nats", "own", "own_cluster"]

USER = "streamfw"
VERSION = "2.15.3"
_OLDEST_GO = (1, 26)  # that builds this version
_BUILT = Path(__file__).parents[2] / ".cache" / f"nats-{VERSION}" / "nats-server"
_PATIENCE = 120.0
"""Seconds for which a server may not answer, or a cluster have no leader."""


def program() -> str | None:
    """Return the path of the server's program, or None if it is missing."""
    path = f"{os.environ.get('PATH', '')}:/usr/sbin"
    return shutil.which(os.environ.get("TEST_NATS_SERVER") or _BUILT, path=path)


def build() -> None:
    """Build the server unless it is there. Exit with the reason if that is impossible."""
    if program() is not None:
        return
    if named := os.environ.get("TEST_NATS_SERVER"):
        sys.exit(f"TEST_NATS_SERVER names {named!r}, which is no program")
    environment = {**os.environ, "GOTOOLCHAIN": "local", "CGO_ENABLED": "0", "GOBIN": str(_BUILT.parent)}
    go = ""
    if shutil.which("go"):
        asked = subprocess.run(["go", "env", "GOVERSION"], env=environment, capture_output=True, text=True, check=False)
        go = asked.stdout.strip()
    if tuple(map(int, re.findall(r"\d+", go))) < _OLDEST_GO:
        sys.exit(
            f"NATS {VERSION} is built with Go {'.'.join(map(str, _OLDEST_GO))} or later, and this machine has "
            f"{go or 'no Go'}. Install a newer Go, or set TEST_NATS_SERVER to a nats-server of 2.10.25 or later"
        )
    print(f"building NATS {VERSION} with {go}", flush=True)
    command = ["go", "install", f"github.com/nats-io/nats-server/v2@v{VERSION}"]
    if subprocess.run(command, env=environment, timeout=900, check=False).returncode:
        sys.exit(f"NATS {VERSION} could not be built")


class Nats(Service):
    """A server with the user `USER`, who may do everything. `TEST_NATS_SERVER` names another program.

    `users` has further users and their rights, as in ``{"reader": {"publish": {"deny": [">"]}}}``. All have the same
    `password`. With `tls`, the server speaks only TLS, and `ca_file` vouches for it. `settings` are top-level entries
    of its configuration, such as ``max_payload=2048``; they replace ours, and None removes one. A change of `users` or
    `settings` takes effect at the next `start` or `reload`.
    """

    marker = "nats"

    def __init__(
        self, home: Path, *, users: Mapping[str, object] | None = None, tls: bool = False, **settings: object
    ) -> None:
        super().__init__(home)
        self.port, self.password = 0, "p" + secrets.token_hex(8)
        self.users, self.tls, self.settings = dict(users or {}), tls, settings
        self.ca_file = home / "ca.crt"
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        return self.url_at(self.port)

    def url_at(self, port: int, user: str = USER) -> str:
        """The URL by way of a proxy."""
        return f"{'nats+tls' if self.tls else 'nats'}://{user}:{self.password}@127.0.0.1:{port}"

    def url_as(self, user: str) -> str:
        return self.url_at(self.port, user)

    @property
    def log(self) -> str:
        """What the server has logged since its last start."""
        return (self.home / "log").read_text()

    def version(self) -> str:
        with socket.create_connection(("127.0.0.1", self.port), _PATIENCE) as link, link.makefile("rb") as lines:
            return f"NATS {json.loads(lines.readline().removeprefix(b'INFO'))['version']}"

    def api(self, subject: str, body: object = None, *, timeout: float = _PATIENCE) -> dict[str, Any]:
        """Ask ``$JS.API.<subject>`` without any client library, and not over TLS. A refusal has the key "error".

        Raises `OSError` if no answer comes. https://docs.nats.io/reference/reference-protocols/nats-protocol
        """
        login = json.dumps({"user": USER, "pass": self.password, "verbose": False})
        request = "" if body is None else json.dumps(body)
        inbox = f"_INBOX.{secrets.token_hex(8)}"
        with socket.create_connection(("127.0.0.1", self.port), timeout) as link, link.makefile("rb") as lines:
            lines.readline()
            link.sendall(f"CONNECT {login}\r\nSUB {inbox} 1\r\n".encode())
            link.sendall(f"PUB $JS.API.{subject} {inbox} {len(request)}\r\n{request}\r\n".encode())
            for line in lines:
                if line.startswith(b"MSG"):
                    return json.loads(lines.read(int(line.split()[-1])))
                if line.startswith(b"-ERR"):
                    raise ConnectionError(line.decode())
        raise ConnectionResetError("NATS closed the connection")

    def start(self) -> None:
        """Start it, on the same port and data as before."""
        for _ in range(5):  # another process may take a free port first
            port = self.port or free_port()
            if self._listens(port):
                self.port = port
                return
        fail(f"NATS does not start: {self.log[-2000:]}")

    def _listens(self, port: int) -> bool:
        path = program()
        if path is None:
            fail("the tests need NATS: run scripts/setup nats-server")
        self._configure(port)
        with (self.home / "log").open("wb") as log:
            command = [os.path.abspath(path), "--config", "conf"]
            self.process = subprocess.Popen(command, cwd=self.home, stdout=log, stderr=log, process_group=0)
        (self.home / "pid").write_text(str(self.process.pid))
        while self.process.poll() is None:
            if "Listening for client connections" in self.log:
                with suppress(OSError), socket.create_connection(("127.0.0.1", port), _PATIENCE) as link:
                    if "handshake_first" in str(self.settings.get("tls")) or link.recv(4):
                        return True
            time.sleep(0.005)
        return False

    def _configure(self, port: int) -> None:
        users: list[dict[str, object]] = [{"user": USER, "password": self.password}]
        for name, rights in self.users.items():
            users.append({"user": name, "password": self.password, "permissions": rights})
        ours: dict[str, object] = {
            "listen": f"127.0.0.1:{port}",
            "jetstream": {"store_dir": str(self.home / "data")},
            "authorization": {"users": users, "timeout": _PATIENCE},  # a busy machine misses the default of 2 s
        }
        if self.tls:
            if not self.ca_file.exists():
                make_certificates(self.home)
            ours["tls"] = {"cert_file": "server.crt", "key_file": "server.key", "timeout": _PATIENCE}
        settings = {name: value for name, value in (ours | self.settings).items() if value is not None}
        (self.home / "conf").write_text("".join(f"{name}: {json.dumps(value)}\n" for name, value in settings.items()))

    def reload(self) -> None:
        """Apply `users` and `settings` to the running server."""
        before = self.log.count("Reloaded server configuration")
        self._configure(self.port)
        self._signal(signal.SIGHUP)
        while self.log.count("Reloaded server configuration") == before:
            if "Failed to reload" in self.log:
                fail(f"NATS refuses its new configuration: {self.log[-2000:]}")
            time.sleep(0.005)

    def stop(self) -> None:
        """Shut it down in an orderly way."""
        self._signal(signal.SIGINT)
        assert self.process is not None
        self.process.wait()

    def kill(self) -> None:
        """SIGKILL."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def freeze(self) -> None:
        """SIGSTOP: connections stay open, and nothing is answered."""
        self._signal(signal.SIGSTOP)
        assert self.process is not None
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def thaw(self) -> None:
        self._signal(signal.SIGCONT)

    def _signal(self, number: int) -> None:
        assert self.process is not None
        self.process.send_signal(number)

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


class Cluster:
    """Servers that form one JetStream cluster. They tell their clients of no other addresses."""

    def __init__(self, run: Path, size: int = 3, **settings: Any) -> None:
        routes = [f"127.0.0.1:{free_port()}" for _ in range(size)]
        self.nodes: list[Nats] = []
        for number, route in enumerate(routes):
            others = [f"nats://{other}" for other in routes if other != route]
            cluster = {"name": "tests", "listen": route, "routes": others, "no_advertise": True}
            node = Nats(_home(run), server_name=f"node{number}", cluster=cluster, **settings)
            if self.nodes:
                node.password = self.nodes[0].password
            self.nodes.append(node)

    @property
    def url(self) -> str:
        return self.url_at(*(node.port for node in self.nodes))

    def url_at(self, first: int, *others: int) -> str:
        """The URL by way of proxies."""
        return self.nodes[0].url_at(first) + "".join(f",127.0.0.1:{port}" for port in others)

    def version(self) -> str:
        return self.nodes[0].version()

    def api(self, subject: str, body: object = None) -> dict[str, Any]:
        """Like `Nats.api`, but ask the nodes in turn until one answers without an error."""
        deadline = time.monotonic() + _PATIENCE
        answer: object = None
        while time.monotonic() < deadline:
            for node in self.nodes:
                try:
                    answer = node.api(subject, body, timeout=1)
                except OSError as error:
                    answer = error
                else:
                    if "error" not in answer:
                        return answer
            time.sleep(0.05)
        fail(f"the NATS cluster does not answer {subject}: {answer}")

    def leader(self, stream: str, consumer: str | None = None) -> Nats:
        """Wait until the stream, or its consumer, has a leader, and return that node."""
        subject = f"STREAM.INFO.{stream}" if consumer is None else f"CONSUMER.INFO.{stream}.{consumer}"
        while not (name := self.api(subject).get("cluster", {}).get("leader")):
            time.sleep(0.05)
        return next(node for node in self.nodes if node.settings["server_name"] == name)

    def wait_until_current(self) -> None:
        """Wait until each stream and each consumer has a leader, and its other replicas have caught up."""

        def is_current(info: dict[str, Any]) -> bool:
            group = info.get("cluster", {})
            return bool(group.get("leader")) and all(one["current"] for one in group.get("replicas", ()))

        deadline = time.monotonic() + _PATIENCE
        for stream in self.api("STREAM.NAMES")["streams"] or ():
            consumers = self.api(f"CONSUMER.NAMES.{stream}")["consumers"] or ()
            for subject in (f"STREAM.INFO.{stream}", *(f"CONSUMER.INFO.{stream}.{one}" for one in consumers)):
                while not is_current(info := self.api(subject)):
                    if time.monotonic() > deadline:
                        fail(f"a replica does not catch up: {info}")
                    time.sleep(0.05)

    def wait_until_whole(self) -> None:
        """Wait until a stream can be placed on all nodes."""
        self.api("STREAM.CREATE.whole", {"name": "whole", "subjects": ["tests.whole"], "num_replicas": len(self.nodes)})
        self.leader("whole")
        while "whole" in (self.api("STREAM.NAMES")["streams"] or ()):
            with suppress(OSError):
                self.nodes[0].api("STREAM.DELETE.whole", timeout=1)


register("nats-", Nats)


def _home(run: Path) -> Path:
    return run / f"nats-{secrets.token_hex(6)}"


@contextmanager
def own(run: Path, **settings: Any) -> Iterator[Nats]:
    """A server that the caller may kill, freeze and start again. It takes the arguments of `Nats`."""
    with running(Nats(_home(run), **settings)) as server:
        yield server


@contextmanager
def own_cluster(run: Path, size: int = 3, **settings: Any) -> Iterator[Cluster]:
    """A cluster that has elected its leader. Each node takes the arguments of `Nats`."""
    cluster = Cluster(run, size, **settings)
    with ExitStack() as stack:
        for node in cluster.nodes:
            stack.enter_context(running(node))
        cluster.wait_until_whole()
        yield cluster


if __name__ == "__main__":
    if sys.argv[1:] == ["build"]:
        build()
        sys.exit()
    if sys.argv[1:3] != ["run", "--"] or len(sys.argv) < 4:
        sys.exit(__doc__)
    home = run_directory(f"command-{os.getpid()}") / "nats-command"
    sys.exit(run_with(lambda: Nats(home), lambda server: server.url, sys.argv[3:], "TEST_NATS_URL"))
