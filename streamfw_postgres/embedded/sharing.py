"""Shares one server between processes. The first user starts it, and the last one stops it.

Theory of operation

- ``start.lock`` is held exclusively while a user joins or leaves, so that nobody joins a server that is being stopped.
  It contains the pid of its holder, for messages.
- ``users.lock`` is shared by all users. A user that leaves tries to get it exclusively. If that works, it was the last
  one and stops the server. Killed users hold no lock.

``users/<pid>-<random>`` names each user, for messages. Only the locks decide. If all users are killed, the server keeps
running. The next user joins it, and stops it if it is the last one.

After a fork without exec, the child has a copy of the lock and counts as the same user. It must join by itself if it
wants to continue after its parent has left. The directory must be on a local file system.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import time
from collections.abc import Callable, Generator
from pathlib import Path

from .processes import lives
from .steps import POLL, EmbeddedError, Steps, lock_file, try_lock


class Shared:
    """One user of the server in `directory`. Use it once: `join`, then `leave`.

    `patience`: seconds to wait for another user that is joining or leaving. `mode`: of the directory, if it has to be
    created.
    """

    def __init__(self, directory: Path, *, patience: float = 240.0, mode: int = 0o700) -> None:
        self._directory = directory
        self._patience = patience
        self._mode = mode
        self._use: int | None = None
        self._name: Path | None = None

    def join(self, start: Callable[[], Steps]) -> Steps:
        """Become a user. Runs `start` while nobody else can join or leave.

        Call `leave` even if this has raised, because `start` may have ended half way.
        """
        turn = yield from self._turn()
        try:
            self._use = yield from self._lock(self._directory / "users.lock", fcntl.LOCK_SH)
            self._name = self._register()
            yield from start()
        finally:
            _release(turn)

    def again(self, start: Callable[[], Steps]) -> Steps:
        """Run `start` again, as a user that has joined, while nobody else can join or leave."""
        turn = yield from self._turn()
        try:
            yield from start()
        finally:
            _release(turn)

    def leave(self, stop: Callable[[], Steps]) -> Steps:
        """Stop being a user. Runs `stop` if there is no other. Does nothing if this user has never joined."""
        use = self._use
        self._use = None
        if use is None:
            return
        try:
            turn = yield from self._turn()
            try:
                if self._name is not None:
                    self._name.unlink(missing_ok=True)
                if try_lock(use, fcntl.LOCK_EX):
                    yield from stop()
            finally:
                _release(turn)
        finally:
            _release(use)

    def users(self) -> list[int]:
        """Return the pids of the current users, including this one."""
        return sorted(pid for pid, _ in self._registered() if lives(pid))

    def _register(self) -> Path:
        names = self._directory / "users"
        names.mkdir(mode=0o700, exist_ok=True)
        for pid, name in self._registered():
            if not lives(pid):
                name.unlink(missing_ok=True)
        name = names / f"{os.getpid()}-{secrets.token_hex(4)}"
        name.touch(mode=0o600)
        return name

    def _registered(self) -> list[tuple[int, Path]]:
        try:
            names = list((self._directory / "users").iterdir())
        except FileNotFoundError:
            return []
        found = ((name.name.partition("-")[0], name) for name in names)
        return [(int(pid), name) for pid, name in found if pid.isdecimal()]

    def _turn(self) -> Generator[float, None, int]:
        turn = yield from self._lock(self._directory / "start.lock", fcntl.LOCK_EX)
        os.ftruncate(turn, 0)
        os.pwrite(turn, b"%d\n" % os.getpid(), 0)
        return turn

    def _lock(self, path: Path, kind: int) -> Generator[float, None, int]:
        end = time.monotonic() + self._patience
        while True:
            self._directory.mkdir(mode=self._mode, parents=True, exist_ok=True)
            fd = lock_file(path)
            try:
                while not try_lock(fd, kind):
                    if time.monotonic() > end:
                        raise EmbeddedError(self._too_long(path, fd))
                    yield POLL
            except BaseException:
                os.close(fd)
                raise
            if _is_at(fd, path):
                return fd
            os.close(fd)  # the directory was deleted meanwhile, so this lock is useless

    def _too_long(self, path: Path, fd: int) -> str:
        holder = os.pread(fd, 32, 0).decode(errors="replace").strip()
        who = f"process {holder}" if path.name == "start.lock" and holder else f"one of the processes {self.users()}"
        return f"{path} was held by {who} for more than {self._patience:g} s: end that process, or wait and try again"


def _release(fd: int) -> None:
    fcntl.flock(fd, fcntl.LOCK_UN)  # closing alone would leave the lock with a copy in a forked child
    os.close(fd)


def _is_at(fd: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(fd), os.stat(path))
    except FileNotFoundError:
        return False
