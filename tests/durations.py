"""A plugin that records what each case costs, and prints the dearest files.

`--record-durations FILE` writes a line for each case: wall seconds, CPU seconds and the case's id. The CPU time is that
of the worker and of the processes that the case has waited for. It leaves out the shared servers.
"""

import os
import time
from collections import Counter
from pathlib import Path

import pytest

SHOWN_FILES = 15


def pytest_addoption(parser):
    parser.addoption("--record-durations", type=Path, metavar="FILE", help="write the seconds of each case to FILE")


def pytest_configure(config):
    path = config.getoption("--record-durations")
    if path is None:
        return
    if not hasattr(config, "workerinput"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("")
    config.pluginmanager.register(Recorder(path.resolve()))


def cpu_seconds():
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


class Recorder:
    def __init__(self, path):
        self.path = path

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        wall_before = time.monotonic()
        cpu_before = cpu_seconds()
        result = yield
        line = f"{time.monotonic() - wall_before:.3f}\t{cpu_seconds() - cpu_before:.3f}\t{item.nodeid}\n"
        with self.path.open("a") as file:  # all workers append to it
            file.write(line)
        return result

    def pytest_terminal_summary(self, terminalreporter):
        wall = Counter()
        cpu = Counter()
        for line in self.path.read_text().splitlines():
            wall_seconds, own_seconds, case = line.split("\t", 2)
            file = case.partition("::")[0]
            wall[file] += float(wall_seconds)
            cpu[file] += float(own_seconds)
        terminalreporter.section(f"the dearest files; {self.path.name} has each case")
        for file, seconds in wall.most_common(SHOWN_FILES):
            terminalreporter.line(f"{seconds:6.0f} s, {cpu[file]:4.0f} s of CPU  {file}")
