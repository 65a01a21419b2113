"""The setup waits for apt's locks. These tests run the real apt-get on empty directories of their own."""

import fcntl
import os
import re
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.tools

ROOT = Path(__file__).resolve().parents[3]
LOCKS = {"update": "lists/lock", "install": "dpkg/lock-frontend"}


@pytest.fixture
def apt(tmp_path):
    for folder in ("lists/partial", "dpkg", "cache/archives/partial", "etc/apt.conf.d", "etc/preferences.d", "log"):
        (tmp_path / folder).mkdir(parents=True)
    for file in ("dpkg/status", "etc/sources.list"):
        (tmp_path / file).touch()
    places = {"Etc": "etc", "State": "", "State::status": "dpkg/status", "Cache": "cache", "Log": "log"}
    (tmp_path / "config").write_text("".join(f'Dir::{key} "{tmp_path / path}";\n' for key, path in places.items()))

    def start(*words, **variables):
        environment = {**os.environ, "APT_CONFIG": str(tmp_path / "config"), **variables}
        command = [ROOT / "scripts" / "apt-get-waiting", "-qq", *words]
        return subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True)

    return start


@pytest.mark.parametrize("action", LOCKS)
def test_it_waits_until_the_lock_is_free(apt, tmp_path, action):
    with (tmp_path / LOCKS[action]).open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        process = apt(action)
        first_line = process.stderr.readline()
    rest = process.communicate()[1]
    assert "waiting for up to 1800 s" in first_line
    assert LOCKS[action] in first_line
    assert process.returncode == 0, rest


def test_it_gives_up_and_names_the_lock(apt, tmp_path):
    with (tmp_path / LOCKS["update"]).open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        process = apt("update", APT_WAIT="0")
        said = process.communicate()[1]
    assert process.returncode == 100
    assert f"apt is still locked after 0 s (Could not get lock {lock.name}" in said


def test_another_error_ends_it_at_once(apt):
    process = apt("install", "no-such-package")
    assert process.communicate()[1].endswith("E: Unable to locate package no-such-package\n")
    assert process.returncode == 100


def test_the_setup_never_calls_apt_get_itself():
    assert not re.findall(r"apt-get (?:update|install -)", (ROOT / "scripts" / "setup").read_text())
