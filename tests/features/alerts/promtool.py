"""Finds promtool. Without one on the PATH, it unpacks Debian's into ``.cache``, so that no server is installed."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.services._kafka_java import locked

ROOT = Path(__file__).parents[3]
PROGRAM = ROOT / ".cache" / "prometheus" / "promtool"


def promtool() -> str:
    if found := shutil.which("promtool"):
        return found
    PROGRAM.parent.mkdir(parents=True, exist_ok=True)
    with locked(PROGRAM.with_name("lock")):
        if not PROGRAM.exists():
            _unpack()
    return str(PROGRAM)


def _unpack() -> None:
    if not shutil.which("apt-get"):
        raise RuntimeError("the tests of the alert rules need promtool on the PATH: install Prometheus")
    if _package() is None and os.geteuid() == 0:
        subprocess.run([ROOT / "scripts" / "apt-get-waiting", "update", "-qq"], check=True)
    if (package := _package()) is None:
        raise RuntimeError("apt knows neither promtool nor prometheus: run sudo apt-get update")
    with tempfile.TemporaryDirectory(dir=PROGRAM.parent) as scratch:
        subprocess.run(["apt-get", "download", "-qq", package], cwd=scratch, check=True)
        subprocess.run(["dpkg", "-x", next(Path(scratch).glob("*.deb")), scratch], check=True)
        Path(scratch, "usr/bin/promtool").replace(PROGRAM)


def _package() -> str | None:
    for name in ("promtool", "prometheus"):  # a package of its own from Debian 13 on
        if subprocess.run(["apt-cache", "show", name], capture_output=True).stdout:
            return name
    return None


if __name__ == "__main__":
    promtool()
