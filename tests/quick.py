"""The paths of `make test`, as `quick.toml` lists them."""

import tomllib
from functools import cache
from pathlib import Path

TESTS = Path(__file__).parent

_LISTS = tomllib.loads((TESTS / "quick.toml").read_text())
_WITH_POSTGRES = {TESTS / name for name in _LISTS["with_postgres"]}
PATHS = _WITH_POSTGRES | {TESTS / name for name in _LISTS["without_server"]}
_FOLDERS_ABOVE = {folder for path in PATHS for folder in path.parents}


@cache
def is_quick(path, uses_postgres=False):
    """Say whether `make test` has such cases of a file or folder. Outside `tests`, only the markers decide."""
    if not path.is_relative_to(TESTS):
        return True
    listed = _WITH_POSTGRES if uses_postgres else PATHS
    return not listed.isdisjoint([path, *path.parents])


def has_quick_cases(path):
    return path in _FOLDERS_ABOVE or is_quick(path)
