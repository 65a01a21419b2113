"""Gives forked children the signal handling of a plain Python program.

A child inherits the handlers of its parent, and the descriptor through which signals wake the parent's event loop. So
it would survive ``terminate()``, and its parent would get the signal. Signals are blocked during the fork, because one
may arrive before the child has run any code.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterable
from functools import cache

_numbers: set[signal.Signals] = set()
_forking = threading.local()


def reset_in_forks(numbers: Iterable[signal.Signals]) -> None:
    """Reset these signals in each child that is forked from now on. Replaces those of an earlier call."""
    _numbers.clear()
    _numbers.update(numbers)
    _register()


@cache
def _register() -> None:
    if hasattr(os, "register_at_fork"):  # not on Windows
        os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset)


def _block() -> None:
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _numbers)


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _reset() -> None:
    if _numbers:
        signal.set_wakeup_fd(-1)
    while _numbers:
        number = _numbers.pop()
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    _unblock()
