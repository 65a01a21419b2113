"""Ends a process that has a stuck thread, and starts its program again.

Theory of operation
    Only the end of a process stops a thread. A supervised worker exits with `REPLACE`, and its parent starts another.
    Any other process executes its own command line. That ends all its threads, and keeps its process id, its terminal
    and its output. So a shell, a container or a service manager notices nothing, and signals work as before.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

REPLACE: Final = 75  # EX_TEMPFAIL of sysexits.h


class Restart:
    """Create it before the app runs. `wanted`: a thread is stuck. `refused`: the process was asked to stop."""

    def __init__(self, supervised: bool) -> None:
        self.wanted = False
        self.refused = False
        has_source = sys.argv[:1] not in ([], [""], ["-"])  # a program from standard input cannot be read again
        self._in_place = os.name == "posix" and has_source and not supervised
        self._environ = dict(os.environ)
        self._inherited = _inheritable()
        self._directory = None
        with suppress(OSError):  # it was removed
            self._directory = os.getcwd()

    def end(self, code: int) -> NoReturn:
        """Start again if that is wanted, or else exit with `code`. Takes no lock that a stuck thread could hold."""
        _kill_programs_of_threads()
        if not self.wanted or self.refused:
            os._exit(code)
        if self._in_place:
            try:
                self._execute()
            except OSError as error:
                os.write(2, f"streamfw: {sys.executable} cannot be started again: {error}\n".encode())
        os._exit(REPLACE)

    def _execute(self) -> None:
        # A driver in C may open its socket without FD_CLOEXEC. Its transaction would then last for ever.
        for descriptor in _inheritable() - self._inherited:
            with suppress(OSError):
                os.set_inheritable(descriptor, False)
        if self._directory is not None:
            os.chdir(self._directory)
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], self._environ)


def _inheritable() -> set[int]:
    found: set[int] = set()
    with suppress(OSError):  # Windows
        for descriptor in map(int, os.listdir("/dev/fd")):
            with suppress(OSError):  # that of the listing itself
                if os.get_inheritable(descriptor):
                    found.add(descriptor)
    return found


def _kill_programs_of_threads() -> None:
    """Kill the programs that handlers have started, because they would run beside the next attempt. Only Linux lists
    the children of a thread. Those of the main thread may be older than the app."""
    for child in _children(os.getpid(), but=os.getpid()):
        _kill_with_children(child)


def _kill_with_children(process: int) -> None:
    children = _children(process)
    with suppress(OSError):
        os.kill(process, signal.SIGKILL)
    for child in children:
        _kill_with_children(child)


def _children(process: int, but: int | None = None) -> list[int]:
    found: list[int] = []
    with suppress(OSError):
        for thread in map(int, os.listdir(f"/proc/{process}/task")):
            if thread != but:
                with suppress(OSError):  # the thread has ended
                    found += map(int, Path(f"/proc/{process}/task/{thread}/children").read_text().split())
    return found
