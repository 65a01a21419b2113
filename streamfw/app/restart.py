"""Ends a process that has a stuck thread, and starts its program again.

Theory of operation
    Only the end of a process stops a thread. A supervised worker exits with `REPLACE_EXIT_CODE`, and its parent starts
    another. Any other process executes its own command line. That ends all its threads, and keeps its process id, its
    terminal and its output. So a shell, a container or a service manager notices nothing, and signals work as before.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

REPLACE_EXIT_CODE: Final = 75  # EX_TEMPFAIL of sysexits.h


class ProcessRestart:
    """Ends this process, and restarts it if that is wanted. Create it before the app runs, to save the environment.

    - `is_wanted`: a thread is stuck.
    - `is_ruled_out`: the process was asked to stop, or the app has failed, so it must not restart.
    """

    def __init__(self, supervised: bool) -> None:
        self.is_wanted = False
        self.is_ruled_out = False
        has_source = sys.argv[:1] not in ([], [""], ["-"])  # a program from standard input cannot be read again
        self._can_exec = os.name == "posix" and has_source and not supervised
        self._environ = dict(os.environ)
        self._inherited_descriptors = _inheritable_descriptors()
        self._directory = None
        with suppress(OSError):  # it was removed
            self._directory = os.getcwd()

    def restart_or_exit(self, code: int) -> NoReturn:
        """Start again if that is wanted, or else exit with `code`. Takes no lock that a stuck thread could hold."""
        _kill_programs_of_threads()
        if not self.is_wanted or self.is_ruled_out:
            os._exit(code)
        if self._can_exec:
            try:
                self._exec_again()
            except OSError as error:
                os.write(2, f"streamfw: {sys.executable} cannot be started again: {error}\n".encode())
        os._exit(REPLACE_EXIT_CODE)

    def _exec_again(self) -> None:
        # A driver in C may open its socket without FD_CLOEXEC. Its transaction would then last for ever.
        for descriptor in _inheritable_descriptors() - self._inherited_descriptors:
            with suppress(OSError):
                os.set_inheritable(descriptor, False)
        if self._directory is not None:
            os.chdir(self._directory)
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], self._environ)


def _inheritable_descriptors() -> set[int]:
    descriptors: set[int] = set()
    with suppress(OSError):  # Windows
        for descriptor in map(int, os.listdir("/dev/fd")):
            with suppress(OSError):  # that of the listing itself
                if os.get_inheritable(descriptor):
                    descriptors.add(descriptor)
    return descriptors


def _kill_programs_of_threads() -> None:
    """Kill the programs that handlers have started, because they would run beside the next attempt. Only Linux lists
    the children of a thread. Those of the main thread may be older than the app."""
    for child in _child_pids(os.getpid(), except_thread=os.getpid()):
        _kill_with_children(child)


def _kill_with_children(pid: int) -> None:
    children = _child_pids(pid)
    with suppress(OSError):
        os.kill(pid, signal.SIGKILL)
    for child in children:
        _kill_with_children(child)


def _child_pids(pid: int, except_thread: int | None = None) -> list[int]:
    """Return the processes that the threads of a process have started, as Linux lists them."""
    pids: list[int] = []
    with suppress(OSError):
        for thread in map(int, os.listdir(f"/proc/{pid}/task")):
            if thread != except_thread:
                with suppress(OSError):  # the thread has ended
                    pids += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_text().split())
    return pids
