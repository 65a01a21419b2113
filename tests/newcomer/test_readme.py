"""The README's first example ships its order."""

import os
import sys
from pathlib import Path

from .blocks import ROOT, Page
from .walk import Walk, commands


def test_the_example_ships_its_order(tmp_path):
    page = Page(ROOT / "README.md")
    page.write(tmp_path)
    console = next(block for block in page.blocks if block.language == "console")
    _install, export, publish, run = [line.partition("#")[0].strip() for line, _ in commands(console.code)]
    variable, _, url = export.removeprefix("export ").partition("=")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

    walk = Walk(tmp_path, os.environ | {"PATH": path, variable: url})
    walk.follow(f"```console\n$ {publish}\n```\n```console background\n$ {run}\nshipping tea\n```\n")
    assert walk.typed == [publish, run]
