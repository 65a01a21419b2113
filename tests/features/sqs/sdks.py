"""Fetches packages of npm and Maven into ``.cache/sqs``. As a program, it fetches those of npm."""

import hashlib
import shutil
import subprocess
from pathlib import Path

from tests.services._kafka_java import locked

HERE = Path(__file__).parent
ASYNCAPI_PARSER = HERE.parent / "asyncapi" / "parser"
CACHE = HERE.parents[2] / ".cache" / "sqs"


def _fetched(manifest: Path, *command: str) -> Path:
    directory = CACHE / hashlib.sha256(manifest.read_bytes()).hexdigest()[:12]
    directory.mkdir(parents=True, exist_ok=True)
    with locked(directory / "lock"):
        if not (directory / "complete").exists():
            shutil.copytree(manifest.parent, directory, dirs_exist_ok=True)
            subprocess.run(command, cwd=directory, check=True)
            (directory / "complete").touch()
    return directory


def node_modules(project: Path = HERE / "javascript") -> Path:
    """Return the directory with the dependencies of an npm project. The default has the JavaScript SDK of AWS."""
    command = "npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier", "--loglevel=error"
    return _fetched(project / "package-lock.json", *command) / "node_modules"


def class_path(pom: Path) -> str:
    """Return the dependencies of a POM."""
    return f"{_fetched(pom, 'mvn', '-q', '-B', 'dependency:copy-dependencies', '-DoutputDirectory=lib')}/lib/*"


if __name__ == "__main__":
    node_modules()
    node_modules(ASYNCAPI_PARSER)
