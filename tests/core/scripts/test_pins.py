"""The make commands install pinned versions. These tests run the real pip on a folder of wheels."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[3]


def test_each_requirement_has_a_pin_in_its_range():
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = [re.fullmatch(r"([\w-]+)==([\w.]+)( ; .*)?", line).groups() for line in lines if not line.startswith("#")]
    file = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lists = [file["build-system"]["requires"], file["project"]["dependencies"]]
    lists += [*file["project"]["optional-dependencies"].values(), *file["dependency-groups"].values()]
    for requirement in [Requirement(entry) for entries in lists for entry in entries if isinstance(entry, str)]:
        if requirement.name != "streamfw":
            versions = [version for name, version, _ in pins if name == canonicalize_name(requirement.name)]
            assert versions and all(map(requirement.specifier.contains, versions)), f"{requirement}: run `make pins`"


def test_each_package_of_the_benchmarks_sides_has_a_pin_in_its_range():
    def lines_of(name):
        lines = (ROOT / "benchmarks/sides" / name).read_text().splitlines()
        return [line for line in lines if not line.startswith("#")]

    pins = dict(line.split("==") for line in lines_of("requirements.txt"))
    for requirement in map(Requirement, lines_of("requirements.in")):
        version = pins.get(requirement.name)
        assert version and requirement.specifier.contains(version), f"{requirement}: run `make pins`"


def write_wheel(folder, name, version):
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        info = f"{name}-{version}.dist-info"
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


@pytest.fixture
def install(tmp_path):
    project = tmp_path / "my project"
    (project / "scripts").mkdir(parents=True)
    script = shutil.copy(ROOT / "scripts/install.py", project / "scripts")
    (project / "pyproject.toml").write_text(
        "[dependency-groups]\ncore = [\"Green_Tea<3; python_version > '3'\"]\ntest = [{include-group = 'core'}, 'milk']"
    )
    for name in ("green_tea", "milk"):
        for version in "123":
            write_wheel(tmp_path, name, version)

    def run(pins, *further, unpinned="0"):
        (project / "constraints.txt").write_text(pins)
        options = ["--no-index", "--find-links", tmp_path, "--target", project / "lib"]
        command = [sys.executable, script, *options, "--group", "test", *further]
        done = subprocess.run(command, env=os.environ | {"UNPINNED": unpinned}, capture_output=True, text=True)
        return done, " ".join(sorted(path.stem for path in project.glob("lib/*.dist-info")))

    return run


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("unpinned", "expected"), [("0", "green_tea-1 milk-1"), ("1", "green_tea-2 milk-3")])
def test_the_pins_hold_unless_they_are_turned_off(install, unpinned, expected):
    done, installed = install("green-tea==1\nmilk==1", unpinned=unpinned)
    assert (done.returncode, done.stderr, installed) == (0, "", expected)


@pytest.mark.long
def test_a_missing_version_is_named_and_the_other_pins_stay(install):
    done, installed = install("green-tea==1.5\nmilk==1")
    assert (done.returncode, installed) == (0, "green_tea-2 milk-1")
    assert "green-tea==1.5 cannot be installed" in done.stderr


@pytest.mark.long
def test_a_missing_package_fails_with_the_error_of_pip(install):
    done, installed = install("milk==1", "sugar")
    assert (done.returncode, installed) == (1, "")
    assert "No matching distribution found for sugar" in done.stderr
