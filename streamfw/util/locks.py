"""A lock for setup that happens at first use, in whichever thread or process that is."""

from __future__ import annotations

import os
import threading


class SetupLock:
    """A reentrant lock for each process. Use it as ``with lock.here():``.

    A forked child has its own, because the thread that held the parent's does not exist there. The lock is created at
    its first use, and so after gevent has patched `threading`.
    """

    def __init__(self) -> None:
        self._by_process: dict[int, threading.RLock] = {}

    def here(self) -> threading.RLock:
        """Return the lock of this process."""
        return self._by_process.setdefault(os.getpid(), threading.RLock())

    def __reduce__(self) -> tuple[type[SetupLock], tuple[()]]:
        return SetupLock, ()  # its owner can still be copied
