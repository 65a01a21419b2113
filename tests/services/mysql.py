"""MySQL servers for tests: Debian's MariaDB on a port of 127.0.0.1, with TLS for clients that ask for it.

`TEST_MYSQL_PROGRAM` names another ``mariadbd`` or ``mysqld``. `TEST_MYSQL_URL` names a server that runs elsewhere, with
a user that may create databases and users. Tests that stop a server still start their own.

``python -m tests.services.mysql run -- COMMAND`` runs a command with a server. In its arguments, {url} becomes the URL.
"""

import os
import secrets
import shutil
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

import psutil
import pymysql

from streamfw_postgres.embedded.steps import Steps

from ._certificates import make_certificates
from ._children import ServerProcess, has_ended
from ._command import run_with
from ._homes import Service, fail, free_port, register, remembered, run_directory, running
from .steps import run

__all__ = ["MySql", "OwnMySql", "own", "shared"]

_UNVERIFIED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_UNVERIFIED.check_hostname, _UNVERIFIED.verify_mode = False, ssl.CERT_NONE
_OPTIONS = (
    *("--no-defaults", "--bind-address=127.0.0.1", "--skip-name-resolve", "--skip-log-bin", "--max-connections=500"),
    *("--innodb-buffer-pool-size=128M", "--performance-schema=off", "--loose-mysqlx=off", "--skip-innodb-doublewrite"),
    *("--loose-innodb-log-file-size=32M", "--loose-innodb-use-native-aio=0", "--max-allowed-packet=16M"),
    "--default-time-zone=+05:30",  # so that a statement fails its test if it depends on the zone
    "--loose-innodb-snapshot-isolation=on",  # the default of MariaDB 11.8
)


@dataclass(frozen=True, slots=True, kw_only=True)
class MySql:
    """How to reach one database of a test server. `ca` verifies the server, if it is one of ours."""

    host: str
    port: int
    user: str
    password: str = field(repr=False)
    database: str = ""
    ca: Path | None = None

    @property
    def url(self) -> str:
        return f"mysql://{quote(self.user)}:{quote(self.password, safe='')}@{self.host}:{self.port}/{self.database}"

    def at(self, host: str, port: int) -> MySql:
        """The same database by way of a proxy."""
        return replace(self, host=host, port=port)

    def connect(self, **options) -> pymysql.Connection:
        """Open a blocking connection."""
        login = {"user": self.user, "password": self.password, "database": self.database or None}
        connect = partial(pymysql.connect, host=self.host, port=self.port, **{"autocommit": True, **login, **options})
        try:
            return connect(ssl_disabled=True)
        except RuntimeError, pymysql.OperationalError:  # MySQL needs TLS for a first login, and caches the password
            return connect(ssl=_UNVERIFIED)

    def sql(self, *statements: str) -> list[tuple]:
        """Execute statements, and return the rows of the last."""
        with self.connect() as connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall()) if statements else []

    def create(self) -> MySql:
        """As the administrator, create an empty database with a user that has all rights on it and no others."""
        name, password = f"test_{secrets.token_hex(6)}", secrets.token_urlsafe(12)
        self.sql(
            f"create database {name}",
            f"create user {name} identified by '{password}'",
            f"grant all on {name}.* to {name}",
        )
        made = replace(self, user=name, password=password, database=name)
        made.sql()
        return made

    def kill_sessions(self) -> None:
        """End the other sessions of this user."""
        others = f"select id from information_schema.processlist where user = '{self.user}' and id <> connection_id()"
        with self.connect() as connection, connection.cursor() as cursor:
            cursor.execute(others)
            for (session,) in cursor.fetchall():
                with suppress(pymysql.OperationalError):  # it has ended meanwhile
                    cursor.execute(f"kill {session}")

    @contextmanager
    def temporary(self) -> Iterator[MySql]:
        """As the administrator, `create` a database, and drop it at the end."""
        made = self.create()
        try:
            yield made
        finally:
            with suppress(pymysql.OperationalError):  # a test has changed its login
                made.kill_sessions()
            self.sql(f"drop database if exists {made.database}", f"drop user {made.user}")


def _program() -> Path:
    found = os.environ.get("TEST_MYSQL_PROGRAM") or shutil.which("mariadbd", path=f"/usr/sbin:{os.environ['PATH']}")
    if not found or not Path(found).is_file():
        fail("the tests need MariaDB: apt-get install mariadb-server-core (or set TEST_MYSQL_PROGRAM to a mysqld)")
    return Path(found).resolve()


class _Service(Service):
    marker = "mysql"

    def __init__(self, home: Path, options: tuple[str, ...] = ()) -> None:
        super().__init__(home)
        self._options = options
        self._child: subprocess.Popen[bytes] | None = None

    def facts(self) -> MySql:
        return MySql(
            host="127.0.0.1",
            port=int(remembered(self.home / "port", lambda: str(free_port()))),
            user="admin",
            password=remembered(self.home / "password", lambda: secrets.token_urlsafe(16)),
            ca=self.home / "ca.crt",
        )

    def version(self) -> str:
        [(said,)] = self.facts().sql("select version()")
        return f"{'MariaDB' if 'MariaDB' in said else 'MySQL'} {said.partition('-')[0]}"

    def process(self) -> psutil.Process | None:
        with suppress(OSError, ValueError, psutil.Error):
            process = psutil.Process(int((self.home / "pid").read_text()))
            if f"--datadir={self.home}/data" in process.cmdline():
                return process
        return None

    def _command(self, *more: str) -> list[str]:
        places = (f"--datadir={self.home}/data", f"--tmpdir={self.home}", f"--log-error={self.home}/log")
        return [str(_program()), *_OPTIONS, *places, *["--user=root"] * (os.geteuid() == 0), *more]

    def _log(self) -> str:
        return (self.home / "log").read_text(errors="replace")[-3000:]

    def _initialize(self) -> None:
        make_certificates(self.home)
        (self.home / "data").mkdir()
        (self.home / "init.sql").write_text(
            f"create user if not exists admin identified by '{self.facts().password}';\n"
            "grant all on *.* to admin with grant option;\n"
        )
        mode, script = "--initialize-insecure", b""
        if _program().name == "mariadbd":  # mariadb-install-db needs the packages of the client and the service
            tables = next(_program().parent.parent.glob("share/m*/m*_system_tables.sql"))
            mode, script = "--bootstrap", b"create database mysql;\nuse mysql;\n" + tables.read_bytes()
        if subprocess.run(self._command(mode), input=script, capture_output=True, check=False).returncode:
            fail(f"{_program()} could not create its data directory:\n{self._log()}")

    def _start(self) -> Steps:
        if not (self.home / "data").exists():
            self._initialize()
        if self.process() is None:
            files = {"socket": "socket", "init-file": "init.sql", "ssl-ca": "ca.crt", "pid-file": "own.pid"}
            files |= {"ssl-cert": "server.crt", "ssl-key": "server.key"}
            options = [f"--{option}={self.home / name}" for option, name in files.items()]
            options += [f"--port={self.facts().port}", "--innodb-flush-log-at-trx-commit=2", *self._options]
            quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
            self._child = ServerProcess(self._command(*options), start_new_session=True, **quiet)
            (self.home / "pid").write_text(str(self._child.pid))
        patience = time.monotonic() + 200
        while True:
            try:
                self.facts().sql()
                return
            except pymysql.OperationalError as error:
                if time.monotonic() > patience or (self._child is not None and self._child.poll() is not None):
                    fail(f"{_program()} did not start ({error}):\n{self._log()}")
            yield 0.05

    def _end(self, number: int = signal.SIGKILL) -> Steps:
        if (process := self.process()) is not None:
            process.send_signal(number)
            while not has_ended(process):
                yield 0.01
        if self._child is not None:
            self._child.wait()


class OwnMySql:
    """A server of one test's own. These methods block. The port and the data stay the same over restarts."""

    def __init__(self, service: _Service) -> None:
        self._service, self.facts = service, service.facts()

    @property
    def process(self) -> psutil.Process:
        return self._service.process()

    def stop(self) -> None:
        run(self._service._end(signal.SIGTERM))

    def kill(self) -> None:
        run(self._service._end())

    def start(self) -> None:
        run(self._service._start())


register("mysql", _Service)


@contextmanager
def shared(directory: Path) -> Iterator[MySql]:
    """Use the one server that all workers of the run share, as its administrator."""
    if url := os.environ.get("TEST_MYSQL_URL"):
        parts = urlsplit(url)
        if not (parts.hostname and parts.port and parts.username):
            fail("TEST_MYSQL_URL: mysql://user:password@host:port is needed")
        user, password = unquote(parts.username), unquote(parts.password or "")
        yield MySql(host=parts.hostname, port=parts.port, user=user, password=password)
        return
    with running(_Service(directory / "mysql")) as service:
        yield service.facts()


@contextmanager
def own(directory: Path, *options: str) -> Iterator[OwnMySql]:
    """Start a server for one test, with further options of its program."""
    with running(_Service(directory / f"mysql-{secrets.token_hex(4)}", options)) as service:
        yield OwnMySql(service)


if __name__ == "__main__":
    if sys.argv[1:3] != ["run", "--"] or not sys.argv[3:]:
        sys.exit("usage: python -m tests.services.mysql run -- COMMAND")
    _home = run_directory(f"command-{os.getpid()}") / "mysql"
    sys.exit(run_with(lambda: _Service(_home), lambda one: one.facts().create().url, sys.argv[3:], "MYSQL_URL"))
