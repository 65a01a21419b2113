"""A user's folder with programs from `sources`. Each command in it is a new process."""

import ast
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from tests.helpers import PATIENCE, eventually_blocking

SOURCES = Path(__file__).parent / "sources"
POSTPONED = "from __future__ import annotations\n"
_VARIABLES_OF_THE_TESTS = ("STREAMFW_", "PYTEST_", "DJANGO_")


def with_postponed_annotations(source):
    tree = ast.parse(source)
    lines = source.splitlines(keepends=True)
    lines.insert(tree.body[0].end_lineno if ast.get_docstring(tree) else 0, POSTPONED)
    return "".join(lines)


class Process:
    """A command that goes on running. Its log is in `errors`."""

    def __init__(self, command, folder, variables, name):
        self._command = command
        self._output = folder / f"{name}.out"
        self._errors = folder / f"{name}.err"
        with self._output.open("w") as output, self._errors.open("w") as errors:
            self._process = subprocess.Popen(
                command,
                cwd=folder,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                start_new_session=True,
            )

    @property
    def output(self):
        return self._output.read_text()

    @property
    def errors(self):
        return self._errors.read_text()

    def until(self, condition):
        """Wait for a condition, and return its value. Fail with the log if the process ends first."""

        def is_over():
            has_ended = self._process.poll() is not None
            result = condition()
            assert result or not has_ended, "the process has ended"
            return result

        try:
            return eventually_blocking(is_over)
        except AssertionError as error:
            error.add_note(self._report())
            raise

    def stop_after(self, lines):
        """Press Ctrl-C when the process has printed so many lines, and return all that it has printed, as lines."""
        self.until(lambda: self.output.count("\n") >= lines)
        return self.stop().splitlines()

    def address(self):
        """Wait until a web server has said where it listens, and return that URL."""
        return self.until(lambda: re.search(r"(http://127\.0\.0\.1:[1-9]\d*)\D", self.output + self.errors))[1]

    def wait(self, code=0):
        """Wait until the process ends with this exit code, and return its output."""
        try:
            self._process.wait(PATIENCE)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"it does not end: {self._report()}") from None
        assert self._process.returncode == code, self._report()
        return self.output

    def stop(self, code=0):
        """Press Ctrl-C, and return the output."""
        self._process.send_signal(signal.SIGINT)
        return self.wait(code)

    def kill(self):
        """Kill the process and its children."""
        if self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def _report(self):
        return f"$ {' '.join(map(str, self._command))}\n{self.output[-3000:]}\n{self.errors[-6000:]}"


class Project:
    def __init__(self, folder):
        self.folder = folder
        self.variables = {
            name: value for name, value in os.environ.items() if not name.startswith(_VARIABLES_OF_THE_TESTS)
        }
        self.variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.variables["PYTHONUNBUFFERED"] = "1"
        self._processes = []

    def add(self, name, *, postponed=False):
        """Copy the files of a folder in `sources`. With `postponed`, Python's files get postponed annotations."""
        for path in (SOURCES / name).rglob("*"):
            if path.is_dir() or "__pycache__" in path.parts:
                continue
            text = path.read_text()
            if postponed and path.suffix == ".py":
                text = with_postponed_annotations(text)
            copy = self.folder / path.relative_to(SOURCES / name)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_text(text)

    def use_broker(self, url, name="default"):
        self.variables[f"STREAMFW_BROKERS__{name.upper()}__URL"] = url

    def use_postgres(self, database):
        """Name a database in the variables that the drivers of Postgres read."""
        self.variables["PGHOST"] = database.host
        self.variables["PGPORT"] = str(database.port)
        self.variables["PGUSER"] = database.user
        self.variables["PGPASSWORD"] = database.password
        self.variables["PGDATABASE"] = database.database

    def start(self, *command, **variables):
        """Start a command, such as ``python shop.py`` or ``streamfw run shop:app``."""
        process = Process(command, self.folder, self.variables | variables, name=len(self._processes))
        self._processes.append(process)
        return process

    def run(self, *command, code=0, **variables):
        """Run a command to its end, and return its output."""
        return self.start(*command, **variables).wait(code)

    def close(self):
        for process in self._processes:
            process.kill()
