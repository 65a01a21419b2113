"""Commands that packages register."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import typer

from streamfw.cli import main
from streamfw.cli.commands import SUMMARIES, make_program

ROOT = Path(__file__).parents[3]
POINTS = """[streamfw.commands]
ping = shop_commands:ping
group = shop_group:commands
absent = shop_absent:commands
wrong = shop_group:__name__
status = shop_commands:ping
"""


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Install the package of the manual's page."""
    code = re.search(r"```python.*?\n(.*?)```", (ROOT / "docs/project/command-plugins.md").read_text(), re.S)[1]
    (tmp_path / "shop_commands.py").write_text(code)
    (tmp_path / "shop_group.py").write_text(
        "import typer\ncommands = typer.Typer()\n@commands.command()\ndef twice(n: int): print(2 * n)"
    )
    (tmp_path / "shop-1.dist-info").mkdir()
    (tmp_path / "shop-1.dist-info/METADATA").write_text("Name: shop\nVersion: 1\n")
    (tmp_path / "shop-1.dist-info/entry_points.txt").write_text(POINTS)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)

    def run(*arguments):
        with pytest.raises(SystemExit) as end:
            main(arguments)
        return end.value.code, *capsys.readouterr()

    yield run
    for module in ("shop_commands", "shop_group"):
        sys.modules.pop(module, None)


def test_a_package_adds_a_command_and_a_group(run):
    assert run("ping", "--broker", "memory://") == (0, "memory://: ok\n", "")
    assert "shop_group" not in sys.modules
    assert run("group", "twice", "21") == (0, "42\n", "")
    assert "Show each queue and group" in run("status", "--help")[1]
    assert "Show what waits" in run("--help", "run")[1]


def test_a_broken_package_breaks_only_its_command(run):
    code, text, _ = run("--help")
    assert code == 0 and all(f" {name} " in text for name in ("ping", "absent", "postgres", "kafka", "capture"))
    assert run("absent", "x", "--y") == (1, "", "error: this needs shop_absent; is its package installed?\n")
    assert "a function or a typer.Typer is needed" in run("wrong")[2]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["--help"], ["--version"], [], ["statsu"]])
def test_listing_the_commands_imports_none_of_them(arguments):
    code = f"""import atexit, sys
from streamfw.cli import main
heavy = ("streamfw_", "streamfw.app", "streamfw.broker", "streamfw.cli.output", "asyncio")
atexit.register(lambda: print([name for name in sys.modules if name.startswith(heavy)]))
main({arguments})"""
    ended = subprocess.run([sys.executable, "-c", code], text=True, capture_output=True, check=False)
    assert "streamfw" in ended.stdout + ended.stderr
    assert ended.stdout.splitlines()[-1] == "[]"


def test_each_command_has_its_summary():
    assert set(typer.main.get_command(make_program()).commands) == set(SUMMARIES)


@pytest.mark.slow
def test_drivers_load_late_and_name_their_extra():
    code = """import sys
from streamfw.cli import commands, main
commands.make_program("status")
assert not [name for name in sys.modules if name.startswith("streamfw_")]
sys.modules["asyncpg"] = None
main(["postgres", "migrate"])"""
    ended = subprocess.run([sys.executable, "-c", code], text=True, capture_output=True, check=False)
    assert ended.stderr == "error: this needs asyncpg; install it with: pip install 'streamfw[postgres]'\n"


@pytest.mark.slow
def test_only_the_old_import_paths_of_the_core_name_a_broker_package():
    packages = "|".join(path.parent.name for path in ROOT.glob("streamfw_*/__init__.py"))
    files = list((ROOT / "streamfw").rglob("*.py"))
    assert [path for path in files if re.search(rf"\b({packages})\b", path.read_text())] == []
