"""Lets a proposed command work on the same broker as the command that proposes it."""

from __future__ import annotations

import logging
import re
import shlex
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from streamfw.errors import redact

__all__ = ["completed", "proposed", "proposing_for"]

_options: Final[ContextVar[Mapping[str, str]]] = ContextVar("options")
_COMMAND: Final = re.compile(r"`(streamfw (?!run|check|capture|asyncapi)[a-z][^`\n]*)`")


@contextmanager
def proposing_for(app: object, broker: object) -> Generator[None, None, None]:
    """Remember ``--app`` and ``--broker``. A URL that may hold a secret is proposed as the word URL."""
    options = {"--app": shlex.quote(app)} if isinstance(app, str) else {}
    if isinstance(broker, str):
        options["--broker"] = shlex.quote(broker) if redact(broker) == broker else "URL"
    token = _options.set(options)
    logging.getLogger("streamfw").addFilter(_complete_record)
    try:
        yield
    finally:
        logging.getLogger("streamfw").removeFilter(_complete_record)
        _options.reset(token)


def _complete_record(record: logging.LogRecord) -> bool:
    """``streamfw run`` logs the error that ends its app."""
    if record.levelno >= logging.ERROR and _COMMAND.search(text := record.getMessage()):
        record.msg, record.args = completed(text), ()
    return True


def proposed(*words: str) -> str:
    """Return the command line ``streamfw`` with these words, quoted for a shell."""
    return _with_options(shlex.join(["streamfw", *words]))


def completed(error: str) -> str:
    """Add the options to each command in backticks in the text of an error."""
    return _COMMAND.sub(lambda found: f"`{_with_options(found[1])}`", error)


def _with_options(command: str) -> str:
    for option, value in _options.get({}).items():
        command = command.replace(f" {option} MODULE:APP", "")
        if option not in command.split():
            command += f" {option} {value}"
    return command
