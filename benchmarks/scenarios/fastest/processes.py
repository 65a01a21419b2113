"""The environment of the sides, and their processes."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import distributions

import msgspec

from benchmarks.harness import ROOT
from benchmarks.sides.work import Plan

HOME = ROOT / ".cache" / "sides"
PYTHON = HOME / "bin" / "python"
PINS = ROOT / "benchmarks" / "sides" / "requirements.txt"


class Incomplete(Exception):
    """A side has not handled and settled each message once."""


def install() -> dict[str, str]:
    """Make the environment unless it has today's pins. Return the versions of its packages."""
    installed = HOME / PINS.name
    if not installed.exists() or installed.read_text() != PINS.read_text():
        subprocess.run([ROOT / "scripts" / "setup", "sides"], check=True)
    folders = [str(folder) for folder in HOME.glob("lib/*/site-packages")]
    return {package.name.lower().replace("_", "-"): package.version for package in distributions(path=folders)}


def fill(module: str, plan: Plan) -> None:
    """Publish the backlog."""
    if code := subprocess.call(_command(module, "fill", plan), cwd=ROOT):
        raise Incomplete(f"{module} could not publish the backlog, and ended with {code}")


class Consumer:
    """The process of a side. `Work.note` writes its reports."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.pid = process.pid

    def expect(self, expected: str) -> None:
        """Wait for the next report. Raises `Incomplete` if it is another one."""
        assert self._process.stdout is not None
        report = self._process.stdout.readline().strip()
        if report != expected:
            raise Incomplete(report or f"the side ended before it was {expected}")

    def resume(self) -> None:
        """Let it continue after the warm-up."""
        print(file=self._process.stdin, flush=True)


@contextmanager
def consuming(module: str, plan: Plan) -> Iterator[Consumer]:
    """Run a side until the context ends. Raises `Incomplete` if it has handled a message after the last one."""
    command = _command(module, "consume", plan)
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        consumer = Consumer(process)
        try:
            yield consumer
        finally:
            process.kill()
        consumer.expect("")


def _command(module: str, function: str, plan: Plan) -> list[str]:
    return [str(PYTHON), "-m", "benchmarks.sides", module, function, msgspec.json.encode(plan).decode()]
