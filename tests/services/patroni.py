"""Two members of a real Patroni with one etcd, on loopback. Only the soak installs and uses them."""

import json
import os
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from streamfw_postgres.embedded.binaries import unprivileged_account

from ._homes import Service, fail, free_port, register, running
from .postgres import NEWEST, Postgres

__all__ = ["Cluster", "Member", "cluster"]


def _kill_all_in(folder: Path) -> None:
    """Kill the processes that work in a folder of ours. Patroni detaches Postgres, so that is no child of it."""
    script = """
import contextlib, os, pathlib, sys
for link in pathlib.Path("/proc").glob("[0-9]*/cwd"):
    with contextlib.suppress(OSError):
        if link.readlink().is_relative_to(sys.argv[1]):
            os.kill(int(link.parent.name), 9)"""
    # In a container, only their own account may read these links.
    subprocess.run([sys.executable, "-c", script, folder], cwd="/", check=True, **unprivileged_account().run_as())


def _spawn(folder: Path, *command: str) -> subprocess.Popen[bytes]:
    account = unprivileged_account()
    os.chown(folder, account.uid, account.gid)
    environment = {"PATH": os.defpath, "HOME": str(folder), "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
    with (folder / "log").open("ab") as log:
        return subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log, **account.run_as())


class Member:
    """One Patroni with its Postgres. `config` is its own file, which `write` stores."""

    def __init__(self, home: Path, name: str, etcd: str, password: str) -> None:
        self.name = name
        self.folder = home / name
        self.folder.mkdir(mode=0o700)
        self.file = self.folder / "patroni.yaml"
        self.facts = Postgres(
            host="127.0.0.1", port=free_port(), user="postgres", database="postgres", sockets=home, password=password
        )
        api = f"127.0.0.1:{free_port()}"
        address = f"127.0.0.1:{self.facts.port}"
        login = {"username": "postgres", "password": password}
        self.config: dict[str, Any] = {
            "scope": "shop",
            "name": name,
            "etcd3": {"host": etcd},
            "restapi": {"listen": api, "connect_address": api, "authentication": login},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 9, "postgresql": {"use_pg_rewind": True}},
                "initdb": ["no-sync", {"encoding": "UTF8"}],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self.folder / "data"),
                "bin_dir": str(NEWEST.binaries(unprivileged_account())),
                "authentication": {"superuser": login, "replication": login | {"username": "replicator"}},
                "pg_hba": [f"host {database} all 127.0.0.1/32 scram-sha-256" for database in ("all", "replication")],
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {"unix_socket_directories": "", "fsync": "off", "shared_buffers": "32MB"},
            },
        }

    def write(self) -> None:
        self.file.write_text(json.dumps(self.config))

    def start(self) -> None:
        self.write()
        self._process = _spawn(self.folder, sys.executable, "-m", "patroni", str(self.file))

    def kill(self) -> None:
        """End Patroni and Postgres at once, like the loss of their machine."""
        self._process.kill()
        self._process.wait()
        _kill_all_in(self.folder)


class Cluster(Service):
    """The members start with Patroni's defaults for replication. They are not ready at once."""

    marker = "tools"

    def version(self) -> str:
        return f"Patroni {version('patroni')}"

    def control(self, *words: str, given: str = "") -> str:
        """Run ``patronictl``, and return its output."""
        command = [sys.executable, "-c", "from patroni.ctl import ctl; ctl()", "-c", self.members[0].file, *words]
        done = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"patronictl {words[0]}: {done.stdout}{done.stderr}"
        return done.stdout

    def _start(self) -> Iterator[float]:
        program = shutil.which("etcd")
        if program is None or find_spec("patroni") is None:
            fail("this suite needs etcd and Patroni, which `make soak` installs")
        clients, peers = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        options = [f"--{name}-client-urls={clients}" for name in ("listen", "advertise")]
        options += [f"--{name}-peer-urls={peers}" for name in ("listen", "initial-advertise")]
        self.home.chmod(0o711)
        (self.home / "etcd").mkdir()
        self._etcd = _spawn(self.home / "etcd", program, *options, f"--initial-cluster=default={peers}")

        password = secrets.token_hex(12)
        self.members = [Member(self.home, name, clients.removeprefix("http://"), password) for name in ("db1", "db2")]
        for member in self.members:
            member.start()
        yield 0.0

    def _end(self) -> Iterator[float]:
        with suppress(AttributeError):  # it has not started, or a killed run has left it
            self._etcd.kill()
            self._etcd.wait()
            for member in self.members:
                member.kill()
        _kill_all_in(self.home)
        yield 0.0


register("patroni", Cluster)


def cluster(directory: Path) -> AbstractContextManager[Cluster]:
    """Start a cluster, and remove it at the end."""
    return running(Cluster(directory / f"patroni-{secrets.token_hex(4)}"))
