"""Tries pages of a manual on the streamfw that it imports: ``trying_pages.py PAGE..``.

It prints the checks of each page as JSON, each with its error or null. A page is tried without configuration, and with
a broker's URL in the environment, as when it is deployed. Each try has a process and an empty directory of its own.
"""

import contextlib
import importlib
import io
import json
import multiprocessing
import os
import sys
import tempfile
import traceback
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import fastapi  # noqa: F401, imported once for all pages
import pytest
import sqlalchemy.orm  # noqa: F401

from streamfw import App

# At the end of the path, the repository does not hide the streamfw of a release.
sys.path.append(str(Path(__file__).parents[2]))
from tests.manual.blocks import Page

UNTITLED = "untitled_blocks"


def write_modules(page):
    """Write the page's files, and return the names of the modules that are to run."""
    page.write(Path.cwd())
    blocks = [block for block in page.blocks if block.language == "python" and "no-run" not in block.options]
    Path(f"{UNTITLED}.py").write_text(Page.padded([block for block in blocks if block.title is None]))
    not_run = {block.title for block in page.blocks if "no-run" in block.options}
    files = [title for title in page.titles() if title.endswith(".py") and title not in not_run]
    return [*(file.removesuffix(".py").replace("/", ".") for file in files), UNTITLED]


def error_of(function, *arguments):
    try:
        function(*arguments)
    except Exception:
        return traceback.format_exc()
    return None


def import_and_build(page):
    errors = {}
    modules = write_modules(page)
    for module in modules:
        errors[f"import {module}"] = error_of(importlib.import_module, module)
    for module in filter(sys.modules.__contains__, modules):
        for name, value in list(vars(sys.modules[module]).items()):
            if isinstance(value, App):
                errors[f"build {module}.{name}"] = error_of(value.build)
    return errors


def deploy(page):
    os.environ["STREAMFW_BROKERS__DEFAULT__URL"] = "sqlite:///deployed.db"
    return {f"{check} with a URL": error for check, error in import_and_build(page).items()}


def run_tests(page):
    if not any(module.startswith("test_") for module in write_modules(page)):
        return {}
    status = pytest.main(["-q", "--tb=short", "-o", "asyncio_mode=auto"])
    return {"tests": f"pytest exits with {status}\n{sys.stdout.getvalue()}" if status else None}


def in_empty_directory(checks, page):
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder), contextlib.redirect_stdout(io.StringIO()):
        sys.path.insert(0, folder)
        return checks(page)


def try_page(page):
    errors = {}
    for checks in (import_and_build, deploy, run_tests):
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child:
            errors |= child.submit(in_empty_directory, checks, page).result()
    return errors


if __name__ == "__main__":
    print(json.dumps([try_page(Page(Path(path))) for path in sys.argv[1:]]))
