"""Resolves ``streamfw[all]`` beside the newest releases of packages that teams have.

Each neighbour is first resolved alone. Beside streamfw it must keep that version, because a resolver that meets a
conflict falls back to an older release in silence. Needs uv; `make uncapped` runs it.
"""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TEAMS = (  # the packages of one team are installed together
    ("faststream[cli,kafka,nats,rabbit,redis]", "celery[redis]", "django"),
    ("prefect",),
)
PYTHON = "3.14"


class Conflict(Exception):
    """The packages cannot be installed together. Has the resolver's explanation."""


def resolve(requirements: list[str]) -> dict[str, str]:
    """Return the version of each package that uv would install. Raises `Conflict`."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "-", "--quiet", "--python-version", PYTHON]
    ended = subprocess.run(command, input="\n".join(requirements), capture_output=True, text=True, check=False)
    if ended.returncode:
        raise Conflict(ended.stderr)
    return dict(re.findall(r"^([\w.-]+)==(\S+)", ended.stdout, re.MULTILINE))


def pins_of(team: tuple[str, ...]) -> list[str]:
    """Return the team's requirements, pinned to the newest releases."""
    alone = resolve(list(team))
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
    results = [fits(pins_of(team)) for team in TEAMS]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
