"""Runs Debezium in Kafka Connect, for the benchmark and for the tests that compare events."""

import contextlib
import http.client
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

from tests.helpers import eventually_blocking
from tests.services import postgres
from tests.services.postgres import Postgres

ROOT = Path(__file__).parents[3]
CACHE = ROOT / ".cache" / "debezium"
_OPTIONS = ("-Xms128m", "-Xmx512m", "-XX:+UseSerialGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn")


def fetch(*profiles: str) -> None:
    """Let Maven fetch the jars, once. By default those of Connect and its plugin."""
    for profile in profiles or ("connect", "plugin"):
        if not (CACHE / profile).is_dir():
            into = f"-DoutputDirectory={CACHE / profile}"
            pom = str(Path(__file__).with_name("pom.xml"))
            command = ["mvn", "-q", "-B", "-f", pom, "-P", profile, "dependency:copy-dependencies", into]
            subprocess.run([*command, "-DincludeScope=runtime"], check=True)


def versions() -> dict[str, str]:
    """Return the versions of the programs that were fetched."""
    jars = {"Debezium": "plugin/debezium-api", "Kafka Connect": "connect/connect-runtime"}
    found = {name: jar for name, start in jars.items() for jar in CACHE.glob(f"{start}-*.jar")}
    return {name: jar.stem.rpartition("-")[2].removesuffix(".Final") for name, jar in found.items()}


@contextlib.contextmanager
def running(command: Sequence[str], log: Path, stdin: TextIO | None = None) -> Iterator[int]:
    """Run a command, and return its process id."""
    with log.open("wb") as output:
        process = subprocess.Popen(command, cwd=ROOT, stdin=stdin, stdout=output, stderr=output)
        try:
            yield process.pid
        except BaseException:
            print(log.read_text()[-3000:], file=sys.stderr)
            raise
        finally:
            process.terminate()
            process.wait(30)


@dataclass(frozen=True)
class Worker:
    """A running Connect, whose connectors come and go."""

    pid: int
    port: int

    @contextlib.contextmanager
    def reading(self, options: Mapping[str, str]) -> Iterator[None]:
        """Run a connector. Its start is not waited for."""
        self._ask("PUT", f"/connectors/{options['name']}/config", json.dumps(options))
        try:
            yield
        finally:
            self._ask("DELETE", f"/connectors/{options['name']}")

    def is_up(self) -> bool:
        """Say whether it has started."""
        try:
            self._ask("GET", "/health")
        except OSError:
            return False
        return True

    def _ask(self, method: str, path: str, body: str | None = None) -> None:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=90)) as connection:
            connection.request(method, path, body, {"Content-Type": "application/json"})
            if (answer := connection.getresponse()).status >= 300:
                raise OSError(f"Connect answered {method} {path} with {answer.status}: {answer.read()[:500]!r}")


@contextlib.contextmanager
def worker(url: str, directory: Path) -> Iterator[Worker]:
    """Run Connect without a connector."""
    fetch()
    port = postgres.free_port()
    with running(_worker_command(url, directory, port), directory / "log") as pid:
        eventually_blocking(Worker(pid, port).is_up, 180)
        yield Worker(pid, port)


def command(database: Postgres, url: str, directory: Path, connectors: Mapping[str, Mapping[str, str]]) -> list[str]:
    """Write Connect's configuration, and return its command. `connectors`: the options of each, by topic prefix."""
    every = {name: connector(database, name, own) for name, own in connectors.items()}
    files = [properties(directory / f"{name}.properties", options) for name, options in every.items()]
    return [*_worker_command(url, directory, postgres.free_port()), *files]


def _worker_command(url: str, directory: Path, port: int) -> list[str]:
    place = url.partition("://")[2].partition("/")[0].partition("?")[0]
    plugins = directory / "plugins"
    plugins.mkdir()
    (plugins / "debezium-postgres").symlink_to(CACHE / "plugin")
    options = {
        "bootstrap.servers": place,
        "listeners": f"http://127.0.0.1:{port}",
        "plugin.path": str(plugins),
        "plugin.discovery": "service_load",
        "offset.storage.file.filename": str(directory / "offsets"),
        "offset.flush.interval.ms": "1000",
        "producer.acks": "all",
        "producer.linger.ms": "10",
        "producer.batch.size": "262144",  # the default of 16 kB holds some twenty events
        **{f"{part}.converter": "org.apache.kafka.connect.json.JsonConverter" for part in ("key", "value")},
        **{f"{part}.converter.schemas.enable": "false" for part in ("key", "value")},
    }
    main = "org.apache.kafka.connect.cli.ConnectStandalone"
    return [*java(f"{CACHE / 'connect'}/*", main), properties(directory / "worker.properties", options)]


def connector(database: Postgres, name: str, own: Mapping[str, str]) -> dict[str, str]:
    """Return the options of a connector. `name` is also that of its slot, its publication and its topics' prefix."""
    facts = database.over_tcp()
    return {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "plugin.name": "pgoutput",
        "database.hostname": facts.host,
        "database.port": str(facts.port),
        "database.user": facts.user,
        "database.password": facts.password,
        "database.dbname": facts.database,
        "publication.autocreate.mode": "filtered",
        "max.batch.size": "8192",
        "max.queue.size": "32768",
        "poll.interval.ms": "10",
        **dict.fromkeys(("name", "topic.prefix", "slot.name", "publication.name"), name),
        **own,
    }


def properties(file: Path, options: Mapping[str, str]) -> str:
    """Write a file of properties, and return its path."""
    file.write_text("".join(f"{key}={value}\n" for key, value in options.items()))
    return str(file)


def java(class_path: str, main: str) -> list[str]:
    """Return the command that runs a class."""
    return [shutil.which("java") or "java", *_OPTIONS, "-cp", class_path, main]
