"""The server processes that this process has started, and the end of any server process."""

import subprocess
from typing import Any

import psutil

__all__ = ["ServerProcess", "has_ended", "running_children"]

_children: dict[int, ServerProcess] = {}


class ServerProcess(subprocess.Popen[bytes]):
    """A server that its last user stops. That may be another process, after this one has ended."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        _children[self.pid] = self

    def __del__(self) -> None:
        """Do not warn. While it runs, it is collected only at the exit of the interpreter."""


def running_children() -> set[int]:
    """Reap the servers that have ended, and return the ids of the others."""
    for pid in [pid for pid, child in _children.items() if child.poll() is not None]:
        del _children[pid]
    return set(_children)


def has_ended(process: psutil.Process) -> bool:
    """Return whether its files and ports are free. It is a zombie earlier, as soon as its main thread has ended."""
    try:
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1
    except psutil.NoSuchProcess:
        return True
