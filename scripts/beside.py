"""Resolves ``streamfw[all]`` beside packages that teams have: their newest releases, and those of a year ago.

Old releases count only if they install from wheels on our oldest Python. Otherwise the next later ones do.
Each neighbour is first resolved alone. Beside streamfw it must keep that version, because a resolver that meets a
conflict falls back to an older release in silence. Needs uv; `make lowest` runs it.
"""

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


def resolve(requirements: list[str], until: date | None = None, *options: str) -> dict[str, str]:
    """Return the version of each package that uv would install, from the releases up to a day. Raises `Conflict`."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "-", "--quiet", "--python-version", PYTHON, *options]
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


def oldest_installable_pins(team: tuple[str, ...], since: date) -> list[str]:
    """Return the team's pins of the first week from `since` on in which they install without a compiler."""
    for days in range(0, (date.today() - since).days, 7):
        pins = pins_of(team, since + timedelta(days=days))
        try:
            resolve(pins, None, "--only-binary", ":all:")
        except Conflict:
            print(f"even alone, {' '.join(pins)} do not install from wheels on Python {PYTHON}")
        else:
            return pins
    return pins_of(team, since)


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
    results = []
    for team in TEAMS:
        results.append(fits(pins_of(team, None)))
        results.append(fits(oldest_installable_pins(team, a_year_ago)))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
