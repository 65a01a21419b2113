"""Type checkers accept a user's program and the files of the tutorial, and the program builds."""

import asyncio
import json
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from tests.manual.blocks import Page

ROOT = Path(__file__).parents[3]
PROGRAMS = sorted(ROOT.glob("tests/core/package/typing/[!_]*.py"))
CHECKERS = {
    "mypy": ["-m", "mypy", "--strict", "--warn-unused-ignores", "--cache-dir", ".mypy_cache/typing"],
    "pyright": ["-m", "pyright"],
}


def write_tutorial(folder: Path) -> list[Path]:
    """Write every version of the tutorial's Python files. The last version of a file has its real name."""
    for block in Page(ROOT / "docs/tutorial.md").blocks:
        if block.language == "python" and block.title:
            path = folder / block.title
            if path.exists() and block.code.startswith(("from ", "import ")):
                path.rename(folder / f"{path.stem}_before_{block.line}.py")
            with path.open("a") as file:
                file.write(block.code)
    return sorted(folder.glob("*.py"))


@pytest.mark.tools
@pytest.mark.repetition  # `make lint` runs the same checkers
@pytest.mark.parametrize("checker", CHECKERS)
def test_a_users_program(checker: str, tmp_path: Path) -> None:
    command = [sys.executable, *CHECKERS[checker]]
    if checker == "pyright":
        assert shutil.which("node"), "pyright runs on node: install nodejs"
        settings = {"extends": str(ROOT / "pyproject.toml"), "extraPaths": [str(ROOT)]}
        (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
        command += ["--project", str(tmp_path)]  # there the tutorial's files find each other
    command += map(str, [*PROGRAMS, *write_tutorial(tmp_path)])
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=170)
    assert done.returncode == 0, done.stdout + done.stderr


async def test_the_program_runs() -> None:
    program = import_module("tests.core.package.typing.user_code")
    await program.types_of_handlers()
    async with program.app.running():
        program.app.health()
        await asyncio.sleep(0)


@pytest.mark.tools
def test_the_checkers_see_what_is_wrong(tmp_path: Path) -> None:
    """They do check: a type that is not so is an error."""
    wrong = tmp_path / "wrong.py"
    wrong.write_text("from typing import assert_type\nfrom streamfw import App\nassert_type(App(), int)\n")
    command = [sys.executable, *CHECKERS["mypy"], str(wrong)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120)
    assert done.returncode == 1
    assert "assert-type" in done.stdout


@pytest.mark.tools
def test_pyright_refuses_a_misspelt_import_from_each_package(tmp_path: Path) -> None:
    packages = [".".join(path.parent.relative_to(ROOT).parts) for path in ROOT.glob("streamfw*/**/__init__.py")]
    (tmp_path / "wrong.py").write_text("".join(f"from {package} import Misspelt\n" for package in packages))
    (tmp_path / "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(ROOT)]}))
    command = [sys.executable, *CHECKERS["pyright"], "--project", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=170)
    assert done.stdout.count('"Misspelt" is unknown import symbol') == len(packages) > 8
