"""Receives signals in a thread, so that a blocked event loop does not hide them.

Theory of operation
    Python writes the number of each signal to one descriptor, also while the main thread is inside C code. An event
    loop registers its own descriptor for that. `SignalReceiver` replaces it with a socket and reads that in a thread.
    Other signals, and those for which the application has set its own handler since, are passed on to the loop.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from streamfw.util.forks import reset_in_forks


class SignalReceiver:
    """Calls `on_signal` with the name of each of these signals, in any thread, until `close`.

    Create it in the event loop of the main thread.
    """

    def __init__(self, numbers: Sequence[signal.Signals], on_signal: Callable[[str], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._numbers = numbers
        self._on_signal = on_signal
        self._writer: socket.socket | None = None  # the end of the socket pair to which Python writes; None on Windows
        self._loop_wakeup_fd = -1
        try:
            for number in numbers:
                self._loop.add_signal_handler(number, on_signal, number.name)
        except NotImplementedError:  # Windows
            for number in numbers:
                signal.signal(number, self._forward_through_loop)
            return
        reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self.redirect_to_thread()
        for number in numbers:
            signal.signal(number, _yield_to_thread)
            signal.siginterrupt(number, False)
        reset_in_forks(numbers)
        self._thread = threading.Thread(target=self._read_signals, args=(reader,), name="streamfw-signals", daemon=True)
        self._thread.start()

    def redirect_to_thread(self) -> None:
        """Direct signals to the thread. Each ``loop.add_signal_handler`` of asyncio directs them back to the loop."""
        if self._writer is not None:
            previous_fd = signal.set_wakeup_fd(self._writer.fileno())
            if previous_fd != self._writer.fileno():
                self._loop_wakeup_fd = previous_fd

    def close(self) -> None:
        """Restore the default handlers."""
        if self._writer is None:
            for number in self._numbers:
                signal.signal(number, signal.SIG_DFL)
            return
        reset_in_forks(())
        signal.set_wakeup_fd(self._loop_wakeup_fd)
        self._writer.shutdown(socket.SHUT_WR)  # a forked child may have it open too
        self._thread.join()
        self._writer.close()
        for number in self._numbers:
            self._loop.remove_signal_handler(number)

    def _forward_through_loop(self, number: int, frame: object) -> None:
        self._loop.call_soon_threadsafe(self._on_signal, signal.Signals(number).name)

    def _read_signals(self, reader: socket.socket) -> None:
        """Report our signals, and pass the others on to the event loop, until `close`. Runs in the thread."""
        with reader:
            while data := reader.recv(1):
                if signal.getsignal(data[0]) is _yield_to_thread:
                    self._on_signal(signal.Signals(data[0]).name)
                else:
                    with suppress(OSError):  # full, so the loop wakes anyway
                        os.write(self._loop_wakeup_fd, data)


def _yield_to_thread(number: int, frame: object) -> None:
    """Sleep, so that the reading thread can run.

    C code such as a regular expression keeps the GIL, but it calls signal handlers.
    """
    time.sleep(0.05)
