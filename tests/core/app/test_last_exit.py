"""The end of a process that has not closed after a stuck task."""

import os
import subprocess
import sys
from contextlib import suppress

import pytest

from tests.helpers import PATIENCE

PROGRAM = """
from streamfw import App
from streamfw.app.stuck_tasks import StuckTaskMonitor

StuckTaskMonitor(App().build(), supervised=True)._force_exit()
"""


@pytest.mark.slow
def test_it_ends_although_nobody_reads_its_errors() -> None:
    reader, writer = os.pipe()
    try:
        os.set_blocking(writer, False)
        with suppress(BlockingIOError):
            while True:
                os.write(writer, b"x")
        os.set_blocking(writer, True)
        done = subprocess.run([sys.executable, "-c", PROGRAM], stderr=writer, timeout=PATIENCE, check=False)
    finally:
        os.close(reader)
        os.close(writer)
    assert done.returncode == 1
