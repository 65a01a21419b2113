"""Follows a page as its reader would: writes its files, types its commands, and compares what they print.

A block with a title is a file. A further Python block with that title is appended, unless ``<!-- replace -->`` stands
before it. A block in any other language replaces its file.
A comment such as ``<!-- stop -->`` calls the reader's method of that name. Conventions of a console block:

- Lines that begin with ``$`` are typed, in order; the lines after one are what it prints. ``...`` stands for anything,
  also for any number of lines.
- ```` ```console background ````: its one command goes on running, in a terminal of its own; it is waited for until it
  has printed what stands there. If the same command runs already, that one gets Ctrl-C first.
- ```` ```console output ````: what a command in the background prints next.
- ```` ```console install ````: installs something. Typed only when the reader has nothing yet.
- ```` ```console no-run="REASON" ````: is not typed.
"""

import re
import signal
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path

STEP = re.compile(r"^```(\w+) ?(.*?)\n(.*?)^```|^<!-- (\w+) -->", re.M | re.S)
PATIENCE = 120.0
ACTIVATE = "[ ! -e .venv ] || . .venv/bin/activate; "


def commands(text: str) -> list[tuple[str, str]]:
    """Each command of a console block, and what it prints."""
    found: list[tuple[str, list[str]]] = []
    for line in text.splitlines():
        if line.startswith("$ "):
            found.append((line[2:], []))
        else:
            found[-1][1].append(line)
    return [(command, "\n".join(lines).strip()) for command, lines in found]


def matches(expected: str, printed: str) -> bool:
    """Whether what was printed is what the page says, ``...`` standing for anything and any space for any other."""
    pattern = r"[\s\S]*?".join(re.escape(part) for part in _plain(expected).split("..."))
    return re.fullmatch(pattern, _plain(printed)) is not None


def _plain(text: str) -> str:
    return "\n".join(" ".join(line.split()) for line in text.strip().splitlines())


class Terminal:
    """A command that goes on running."""

    def __init__(self, command: str, log: Path, environment: Mapping[str, str]) -> None:
        self.log, self._seen = log, 0
        with log.open("wb") as file:
            shell = ["bash", "-c", f"{ACTIVATE}exec {command}"]
            self.process = subprocess.Popen(shell, cwd=log.parent, env=environment, stdout=file, stderr=file)

    def shows(self, expected: str) -> bool:
        """Whether a line is the expected one, after those that were seen already."""
        for number, line in enumerate(self.log.read_text().splitlines()[self._seen :], self._seen + 1):
            if matches(expected, line):
                self._seen = number
                return True
        return False

    def interrupt(self) -> None:
        self.process.send_signal(signal.SIGINT)
        code = self.process.wait(PATIENCE)
        assert code == 0, f"Ctrl-C ended it with {code}:\n{self.log.read_text()}"


class Walk:
    """One reader in one folder. With `install`, the reader begins with nothing but Python."""

    def __init__(self, folder: Path, environment: Mapping[str, str], install: bool = False) -> None:
        self.folder, self.install = folder, install
        self.environment = {**environment, "COLUMNS": "200", "PYTHONUNBUFFERED": "1"}
        self.terminals: dict[str, Terminal] = {}
        self.typed: list[str] = []
        self._replacing = False

    def follow(self, page: str) -> None:
        """Take all steps of a page's text. Raises `AssertionError` where the page is wrong."""
        try:
            for language, info, text, action in STEP.findall(page):
                if action:
                    getattr(self, action)()
                elif title := re.search(r'title="([^"]+)"', info):
                    appends = language == "python" and not self._replacing
                    self._replacing = False
                    with (self.folder / title[1]).open("a" if appends else "w") as file:
                        file.write(text)
                elif language == "console":
                    self._console(info, text)
            self.stop()
        finally:
            for terminal in self.terminals.values():
                terminal.process.kill()
                terminal.process.wait()

    def replace(self) -> None:
        """Let the next block with a title replace its file."""
        self._replacing = True

    def stop(self) -> None:
        """Press Ctrl-C in every terminal."""
        for terminal in self.terminals.values():
            terminal.interrupt()
        self.terminals.clear()

    def _console(self, info: str, text: str) -> None:
        if info == "background":
            ((command, expected),) = commands(text)
            if command in self.terminals:
                self.terminals[command].interrupt()
            self.typed.append(command)
            self.terminals[command] = Terminal(command, self.folder / f"{len(self.typed)}.log", self.environment)
            self._appears(expected, [self.terminals[command]])
        elif info == "output":
            for line in text.splitlines():
                self._appears(line, list(self.terminals.values()))
        elif not info or (info == "install" and self.install):
            for command, expected in commands(text):
                self._type(command, expected)

    def _type(self, command: str, expected: str) -> None:
        self.typed.append(command)
        shell = ["bash", "-c", ACTIVATE + command]
        done = subprocess.run(shell, cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=900)
        said = done.stdout + done.stderr
        (self.folder / f"{len(self.typed)}.log").write_text(said)
        assert done.returncode == 0, f"$ {command}\nended with {done.returncode}:\n{said}"
        assert not expected or matches(expected, done.stdout), f"$ {command}\nprinted\n{said}\ninstead of\n{expected}"

    def _appears(self, expected: str, terminals: list[Terminal]) -> None:
        end = time.monotonic() + PATIENCE
        while not any(terminal.shows(expected) for terminal in terminals):
            if time.monotonic() > end or any(terminal.process.poll() is not None for terminal in terminals):
                said = "\n".join(terminal.log.read_text() for terminal in terminals)
                raise AssertionError(f"{expected!r} does not appear; the terminals say\n{said}")
            time.sleep(0.05)
