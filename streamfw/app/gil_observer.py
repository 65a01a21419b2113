"""Logs which of Django's tasks (`django.tasks`) were running when C code keeps the GIL and so freezes the process.

No thread of a frozen process can log. So a heartbeat thread writes the time and the running tasks into shared memory
twice per second. A small second process, the *observer*, reads that text, and logs the tasks when the text has not
changed for 5 s.

`StuckTaskMonitor` runs the observer for as long as the app runs.
"""

import logging
import mmap
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from streamfw.engine.runtime.offload.task_calls import TASK_CALLS
from streamfw.observe.logs import logs_json

logger = logging.getLogger("streamfw")
_BUFFER_BYTES: Final = 1024
_shared_buffers: Final[list[mmap.mmap]] = []  # has one entry while the observer runs, and otherwise none
# The program of the observer.
# - Its arguments are the process id of the app, and 1 if the log is in JSON.
# - `board` is the shared memory, mapped from descriptor 1. It holds "<time> <task>, <task>, ..", padded with spaces.
# - The loop runs once per second, until standard input is closed or the app's process has ended.
# - `seconds` counts how long the board has not changed. The error is printed once per freeze.
_OBSERVER_SCRIPT: Final = """\
import json, mmap, os, select, sys, time
worker, as_json = map(int, sys.argv[1:])
board, last, seconds = mmap.mmap(1, 0), b"", 0
while not select.select([0], [], [], 1)[0] and os.getppid() == worker:
    seconds = seconds + 1 if board[:] == last else 0
    last = board[:]
    tasks = last.decode(errors="replace").partition(" ")[2].strip()
    if seconds == 5 and tasks:
        now = time.strftime("%Y-%m-%dT%H:%M:%S+00:00", time.gmtime())
        text = (
            f"process {worker} has run no Python code for 5 s, so its time limits cannot act. Unless it is suspended, "
            f'one of these tasks keeps the GIL: {tasks}. Give that task the option run_in="process"'
        )
        record = dict(time=now, level="ERROR", logger="streamfw", message=text, process=worker)
        print(json.dumps(record) if as_json else f"{now} ERROR streamfw {text}", file=sys.stderr)
"""


def publish_running_tasks() -> None:
    """Write the time and the tasks that run in threads into the shared memory. Call it before a task starts."""
    for buffer in _shared_buffers:
        # A task in a child process has its own GIL.
        paths = {call.path for call in list(TASK_CALLS.values()) if not call.in_child}
        buffer[:] = f"{time.monotonic_ns()} {', '.join(paths)}".encode()[:_BUFFER_BYTES].ljust(_BUFFER_BYTES)


@contextmanager
def run_observer() -> Iterator[None]:
    """Run the observer during the context. Not for Windows."""
    with ExitStack() as stack:
        try:
            _start_observer(stack)
        except OSError as error:
            logger.warning("a task that keeps the GIL will not be logged, because its observer cannot start: %s", error)
        yield


def _start_observer(stack: ExitStack) -> None:
    """Start the observer and the heartbeat thread.

    The observer's standard output is the file that both processes map.
    """
    # -I, -S: ignore the environment and site-packages.
    command = [sys.executable, "-I", "-S", "-c", _OBSERVER_SCRIPT, str(os.getpid()), str(int(logs_json()))]
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(b" " * _BUFFER_BYTES)
        _shared_buffers.append(mmap.mmap(file.fileno(), _BUFFER_BYTES))
        stack.callback(_shared_buffers.clear)
        # In a process group of its own, the observer does not get the terminal's Ctrl-C.
        observer = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, process_group=0))
    # Closing the observer's standard input is not enough, because a process that a task has forked may keep the pipe
    # open.
    stack.callback(observer.kill)
    threading.Thread(target=_send_heartbeats, name="streamfw-alive", daemon=True).start()


def _send_heartbeats() -> None:
    while _shared_buffers:
        publish_running_tasks()
        time.sleep(0.5)
