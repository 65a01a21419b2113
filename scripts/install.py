"""Install packages into this Python's environment, at the versions of ``constraints.txt``.

The arguments are those of ``pip install``. ``--group NAME`` also works with a pip that does not know dependency groups.
With the variable ``UNPINNED=1``, the newest allowed versions are installed instead.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install"]

_BLAME = re.compile(r"(?:requested \(constraint\)|No matching distribution found for|Failed building wheel for) (\S+)")


def requirements_of(group: str) -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    requirements = []
    for entry in project["dependency-groups"][group]:
        if isinstance(entry, str):
            requirements.append(entry)
        else:
            requirements += requirements_of(entry["include-group"])
    return requirements


def package_of(requirement: str) -> str:
    """Return the normalized name (PEP 503) with which a requirement begins."""
    name = re.split(r"[^\w.-]", requirement)[0]
    return re.sub(r"[-_.]+", "-", name).lower()


def read_pins() -> list[str]:
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    return [line for line in lines if package_of(line)]


def run_pip(arguments: list[str], pins: list[str]) -> subprocess.CompletedProcess[str]:
    with tempfile.TemporaryDirectory() as folder:
        constraints = Path(folder, "constraints.txt")
        constraints.write_text("\n".join(pins), encoding="utf-8")
        # Unlike `-c`, the variables also pin the build backend. pip 25.3 added the second one for that.
        environ = dict(os.environ)
        for variable in ("PIP_CONSTRAINT", "PIP_BUILD_CONSTRAINT"):
            environ[variable] = f"{environ.get(variable, '')} {constraints.as_uri()}"
        command = [*PIP, *arguments]
        return subprocess.run(command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def remaining_pins(pins: list[str], failure: str) -> list[str]:
    """Drop the pins that pip blames for a failure, with a warning. If it blames none, drop all."""
    blamed = {package_of(requirement) for requirement in _BLAME.findall(failure)}
    dropped = [pin for pin in pins if package_of(pin) in blamed]
    if not dropped:
        print(failure, file=sys.stderr)
        print("WARNING: the pinned versions cannot be installed, so the newest allowed ones are tried", file=sys.stderr)
        return []
    for pin in dropped:
        print(f"WARNING: {pin} cannot be installed, so the newest allowed version is tried", file=sys.stderr)
    return [pin for pin in pins if pin not in dropped]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--group", action="append", default=[], help="a dependency group of pyproject.toml")
    options, arguments = parser.parse_known_args()
    for group in options.group:
        arguments += requirements_of(group)

    pins = read_pins()
    if os.environ.get("UNPINNED") == "1":
        pins = []
        arguments += ["--upgrade", "--upgrade-strategy=eager"]

    result = run_pip(arguments, pins)
    if result.returncode != 0:
        result = run_pip(arguments, pins)  # a passing fault of the network must not lift a pin
    while result.returncode != 0:
        if not pins:
            sys.exit(result.stdout)
        pins = remaining_pins(pins, result.stdout)
        result = run_pip(arguments, pins)


if __name__ == "__main__":
    main()
