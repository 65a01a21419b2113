"""A PgBouncer between a test and its database."""

import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Literal

from ._homes import ask_for, fail, free_port
from .postgres import Postgres

__all__ = ["pgbouncer"]


@contextmanager
def pgbouncer(
    database: Postgres, mode: Literal["session", "transaction", "statement"], **settings: object
) -> Iterator[Postgres]:
    """The same database by way of a PgBouncer with this `pool_mode`. It is stopped at the end."""
    ask_for("pgbouncer")
    program = shutil.which("pgbouncer", path="/usr/sbin:/usr/bin:/usr/local/bin:/opt/homebrew/bin")
    if program is None:
        fail("the tests need PgBouncer: apt-get install pgbouncer")
    port = free_port()
    config = f"""
[databases]
* = host=127.0.0.1 port={database.port} user={database.user} password={database.password}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
server_tls_sslmode = prefer
pool_mode = {mode}
""" + "".join(f"{name} = {value}\n" for name, value in settings.items())
    with tempfile.NamedTemporaryFile("w", suffix=".ini") as file:  # only readable by us, because it has the password
        file.write(config)
        file.flush()
        as_other = ("-u", "nobody") if os.getuid() == 0 else ()  # it refuses to run as root
        with subprocess.Popen([program, "-q", *as_other, file.name], stderr=subprocess.PIPE, text=True) as process:
            try:
                _wait_for(port, process)
                yield replace(database.at("127.0.0.1", port), tls=None)
            finally:
                process.kill()


def _wait_for(port: int, process: subprocess.Popen[str]) -> None:
    for _ in range(100):
        try:
            socket.create_connection(("127.0.0.1", port), timeout=1).close()
            return
        except OSError:
            if process.poll() is not None:
                break
            time.sleep(0.05)
    fail(f"PgBouncer does not start: {process.stderr.read() if process.stderr and process.poll() is not None else ''}")
