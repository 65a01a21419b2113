"""The releases, and their source from git's history."""

import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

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
    "7932ae69": "0.11",
}
OLDEST = next(iter(RELEASES))
NEWEST = next(reversed(RELEASES))


def releases_since(first):
    """Return the commit `first`, and those of all later releases."""
    commits = list(RELEASES)
    return commits[commits.index(first) :]


# Today's code opens the data of every release. Only a supported release lends its programs, and runs beside it.
SUPPORTED = releases_since("7932ae69")

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
UNPACKED = ROOT / ".cache/releases"
# Releases have other bounds than today's code, so `make lowest` and `make uncapped` name another environment for them.
OLD_PYTHON = os.environ.get("TEST_RELEASES_PYTHON", sys.executable)
# `scripts/setup releases` installs libraries.txt here.
OLD_LIBRARIES = ROOT / ".venv/release-libraries"
FIRST_ON_PINNED_LIBRARIES = "7932ae69"


class MissingHistory(Exception):
    """Git cannot give the source of a release."""


def _archive_of(commit):
    command = ["git", "archive", f"{commit}^{{commit}}", "streamfw*", "examples", "README.md", "docs"]
    try:
        done = subprocess.run(command, cwd=ROOT, capture_output=True)
    except FileNotFoundError:
        reason = "git is not installed"
    else:
        if done.returncode == 0:
            return done.stdout
        reason = done.stderr.decode(errors="replace").strip()
    raise MissingHistory(
        f"This needs the source of streamfw {RELEASES[commit]}.0, which is the commit {commit} in git's history. "
        f"Run it in a full clone. In a shallow clone, first run `git fetch --unshallow`.\n{reason}"
    )


def source_of(commit):
    """Return a folder with the `packages`, examples and pages of a release.

    All workers and runs share the folder, and the bytecode in it. So copy a file before a test changes it.
    """
    folder = UNPACKED / commit
    if folder.exists():
        return folder
    archive = _archive_of(commit)
    UNPACKED.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=UNPACKED) as temporary:
        unfinished = Path(temporary, commit)
        (unfinished / "packages").mkdir(parents=True)
        subprocess.run(["tar", "-x"], cwd=unfinished, input=archive, check=True)
        for package in list(unfinished.glob("streamfw*")):
            package.rename(unfinished / "packages" / package.name)
        with suppress(OSError):  # another worker was faster
            unfinished.rename(folder)
    assert folder.exists()
    return folder


class Release:
    """Runs programs on a release or on today's code, by default in `working_directory`."""

    def __init__(self, name, working_directory):
        self.name = name
        self.working_directory = working_directory
        self.folder = source_of(name)
        self.packages = self.folder / "packages"
        path = [str(self.packages)]
        if name not in releases_since(FIRST_ON_PINNED_LIBRARIES):
            path.append(str(OLD_LIBRARIES))
        # Without stored bytecode, each process would compile the release again.
        self.variables = {"PYTHONPATH": os.pathsep.join(path), "PYTHONDONTWRITEBYTECODE": ""}

    def then(self, *arguments, **options):
        """Run Python with the streamfw of this release, and return its output."""
        return self.now(*arguments, python=OLD_PYTHON, **self.variables, **options)

    def now(self, *arguments, cwd=None, stdin="", python=sys.executable, **variables):
        """The same with today's streamfw."""
        done = subprocess.run(
            [python, *arguments],
            cwd=cwd or self.working_directory,
            env=os.environ | variables,
            input=stdin,
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
        return done.stdout
