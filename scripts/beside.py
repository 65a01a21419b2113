"""Resolves ``streamfw[all]`` beside packages that teams have: their newest releases, and those of a year ago.

Each neighbour is first resolved alone. Beside streamfw it must keep that version, because a resolver that meets a
conflict falls back to an older release in silence. Needs uv; `make lowest` runs it.
"""

from __future__ import annotations

import re
import subprocess
import sys
from datetime import date, timedelta
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TEAMS = (  # the packages of one team are installed together
    ("faststream[cli,kafka,rabbit,redis]", "celery[redis]", "django"),
    ("prefect",),
)
PYTHON = "3.14"


class Conflict(Exception):
    """The packages cannot be installed together. Has the resolver's explanation."""


def resolve(requirements: list[str], until: date | None = None) -> dict[str, str]:
    """Return the version of each package that uv would install, from the releases up to a day. Raises `Conflict`."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "-", "--quiet", "--python-version", PYTHON]
    if until is not None:
        command += ["--exclude-newer", until.isoformat()]
    ended = subprocess.run(command, input="\n".join(requirements), capture_output=True, text=True, check=False)
    if ended.returncode:
        raise Conflict(ended.stderr)
    return dict(re.findall(r"^([\w.-]+)==(\S+)", ended.stdout, re.MULTILINE))


def pins_of(team: tuple[str, ...], until: date | None) -> list[str]:
    """Return the team's requirements, pinned to the releases that it had on a day."""
    alone = resolve(list(team), until)
    return [f"{one}=={alone[one.partition('[')[0]]}" for one in team]


def fits(pins: list[str]) -> bool:
    """Print and return whether streamfw installs beside these releases."""
    try:
        resolve([*pins, f"streamfw[all] @ {ROOT.as_uri()}"])
    except Conflict as conflict:
        print(f"FAILED: streamfw[all] does not install beside {' '.join(pins)}\n{conflict}", file=sys.stderr)
        return False
    print(f"streamfw[all] installs beside {' '.join(pins)}")
    return True


def main() -> int:
    a_year_ago = date.today() - timedelta(days=365)
    results = [fits(pins_of(team, until)) for team in TEAMS for until in (None, a_year_ago)]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
