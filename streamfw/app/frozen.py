"""Names the tasks of a process in which C code keeps the GIL.

No thread of such a process can log. So it writes its running tasks and the time into shared memory, and a small
process, the *observer*, reports when that text stops changing. The observer ends when its input is closed.
"""

from __future__ import annotations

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
_SIZE: Final = 1024  # bytes
_boards: Final[list[mmap.mmap]] = []
_OBSERVER: Final = """\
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


def show_tasks() -> None:
    """Tell the observer which tasks run in threads. Call it before a task begins."""
    for board in _boards:
        paths = {call.path for call in list(TASK_CALLS.values()) if not call.in_child}
        board[:] = f"{time.monotonic_ns()} {', '.join(paths)}".encode()[:_SIZE].ljust(_SIZE)


@contextmanager
def observed() -> Iterator[None]:
    """Run the observer. Not for Windows."""
    with ExitStack() as stack:
        try:
            _start(stack)
        except OSError as error:
            logger.warning("a task that keeps the GIL will not be logged, because its observer cannot start: %s", error)
        yield


def _start(stack: ExitStack) -> None:
    command = [sys.executable, "-I", "-S", "-c", _OBSERVER, str(os.getpid()), str(int(logs_json()))]
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(b" " * _SIZE)
        _boards.append(mmap.mmap(file.fileno(), _SIZE))
        stack.callback(_boards.clear)
        observer = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, process_group=0))
    stack.callback(observer.kill)  # a fork of a task may keep its input open
    threading.Thread(target=_keep_showing, name="streamfw-alive", daemon=True).start()


def _keep_showing() -> None:
    while _boards:
        show_tasks()
        time.sleep(0.5)
