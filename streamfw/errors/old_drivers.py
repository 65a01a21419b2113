"""Refuses a driver that is older than its extra allows.

pip only warns of such a conflict, and sees none if streamfw was installed without the extra. An old driver often
imports and connects, and then goes wrong in silence. For example, nats-py 2.16 may send a password without TLS.
"""

import re


class DriverTooOld(ImportError):
    """An installed driver is too old. `need` completes a sentence such as "the broker needs ..."."""

    def __init__(self, need: str) -> None:
        super().__init__(f"streamfw needs {need}")
        self.need = need


def require_driver(package: str, oldest: str, install: str) -> None:
    """Raise an `ImportError` if pip's `package` is older than `oldest`. The error advises pip to `install`."""
    from importlib.metadata import PackageNotFoundError, version  # a fifth of the import time of streamfw

    try:
        installed = version(package)
    except PackageNotFoundError:  # a bundled program may lack the metadata
        return
    if _numbers_in(installed) < _numbers_in(oldest):
        raise DriverTooOld(f"{package} {oldest} or later, but {installed} is installed: pip install '{install}'")


def _numbers_in(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
