"""A program that never closes its `SyncApp` must not look like a killed worker."""

import subprocess
import sys

import pytest

PROGRAM = """
import glob, time
from streamfw import App, subscriber
from streamfw.app import process_report
from streamfw.integrations.sync import SyncApp

@subscriber("orders")
async def ship(order: int) -> None: ...

process_report.CHECK_INTERVAL_SECONDS = 0.05
process_report._REMOVE_TIMEOUT_SECONDS = 20
SyncApp(App(ship, name="default", broker="sqlite:///q.db")).publish("orders", 1)
while not glob.glob("q.db-process-*"):
    time.sleep(0.05)
"""


@pytest.mark.slow
def test_the_exit_of_the_interpreter_removes_the_report(tmp_path):
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert "Traceback" not in done.stderr
    assert not list(tmp_path.glob("q.db-process-*"))
