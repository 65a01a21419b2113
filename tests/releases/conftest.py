"""The releases, unpacked. Each archive has the packages, examples and pages of its commit:

git archive COMMIT streamfw* examples README.md ':(glob)docs/**/*.md' ':!examples/webhooks/data' | xz -9

Today's code opens the data of every release. Only a supported release lends its programs, and runs beside today's code.
"""

import lzma
import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

# The commit and the version of each release, the oldest first.
RELEASES = {
    "b6f9a05": "0.1",
    "495befe": "0.2",
    "364d440": "0.3",
    "2c68d70f": "0.4",
    "d5b3f259": "0.5",
    "d2b1d6aa": "0.6",
    "e040d05c": "0.7",
    "1a03d5db": "0.8",
    "3bc780cc": "0.9",
    "372bb896": "0.10",
}
OLDEST = next(iter(RELEASES))
NEWEST = next(reversed(RELEASES))
SUPPORTED = list(RELEASES)[list(RELEASES).index("372bb896") :]

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
# Releases have higher lower bounds than today's code, so `make lowest` names another environment for them.
OLD_PYTHON = os.environ.get("TEST_RELEASES_PYTHON", sys.executable)
# The clients whose pinned versions are newer than the releases allow. `scripts/setup` installs those of libraries.txt.
OLD_LIBRARIES = ROOT / ".venv/release-libraries"


def archive_of(commit):
    return HERE / f"{RELEASES[commit]}.0.tar.xz"


class Release:
    def __init__(self, name, folder):
        self.name, self.folder, self.packages = name, folder, folder / "packages"
        self.is_supported = name in SUPPORTED
        # Without stored bytecode, each process would compile the release again.
        self.variables = {"PYTHONPATH": str(self.packages), "PYTHONDONTWRITEBYTECODE": ""}
        subprocess.run(["tar", "-x"], cwd=folder, input=lzma.decompress(archive_of(name).read_bytes()), check=True)
        self.packages.mkdir()
        for package in folder.glob("streamfw*"):
            package.rename(self.packages / package.name)
        for library in OLD_LIBRARIES.glob("*"):
            (self.packages / library.name).symlink_to(library)
        shutil.copytree(ROOT / "examples/webhooks/data", folder / "examples/webhooks/data")

    def then(self, *arguments, **options):
        """Run Python with the streamfw of this release, and return its output."""
        return self.now(*arguments, python=OLD_PYTHON, **self.variables, **options)

    def now(self, *arguments, cwd=None, stdin="", python=sys.executable, **variables):
        """The same with today's streamfw."""
        env = os.environ | variables
        command = [python, *arguments]
        done = subprocess.run(command, cwd=cwd or self.folder, env=env, input=stdin, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
        return done.stdout


def repetition(*values):
    return pytest.param(*values, marks=pytest.mark.repetition)


def cases_since(first, *values, special=None):
    """Return a case with `values` for this release and each later one.

    They are repetitions, except for the newest and a `special` release, whose data differs from that of the newest.
    """
    names = list(RELEASES)
    later = names[names.index(first) :]
    return [pytest.param(name, *values) if name in (special, NEWEST) else repetition(name, *values) for name in later]


@pytest.fixture(scope="session", params=cases_since(SUPPORTED[0]))
def release(request, unpack):
    """Each supported release, unless the test names others with `only` or `since`."""
    return unpack(request.param)


@pytest.fixture(scope="session")
def unpack(tmp_path_factory):
    return cache(lambda name: Release(name, tmp_path_factory.mktemp(name)))


def only(*names):
    """Run a test on these releases."""
    return pytest.mark.parametrize("release", names, indirect=True)


def since(first, *, special=None):
    """Run a test on this release and all later ones."""
    return only(*cases_since(first, special=special))
