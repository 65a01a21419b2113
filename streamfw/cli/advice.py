"""Lets a proposed command work on the same broker as the command that proposes it."""

from __future__ import annotations

import logging
import re
import shlex
from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final

from streamfw.errors import redact
from streamfw.util.program import program, with_program

_options: Final[ContextVar[Mapping[str, str]]] = ContextVar("options")
_LOGGERS: Final = ("streamfw", "streamfw.postgres", "streamfw.mysql", "streamfw.kafka")  # those with hints
_COMMAND: Final = re.compile(r"`(streamfw (?!run|check|capture|asyncapi)[a-z][^`\n]*)`")


@contextmanager
def proposing_for(app: object, broker: object) -> Generator[None, None, None]:
    """Remember ``--app`` and ``--broker``. A URL that may hold a secret is proposed as the word URL."""
    options = {"--app": shlex.quote(app)} if isinstance(app, str) else {}
    if isinstance(broker, str):
        options["--broker"] = shlex.quote(broker) if redact(broker) == broker else "URL"
    token = _options.set(options)
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(_complete_record)
    try:
        yield
    finally:
        for name in _LOGGERS:
            logging.getLogger(name).removeFilter(_complete_record)
        _options.reset(token)


def _complete_record(record: logging.LogRecord) -> bool:
    """``streamfw run`` logs the error that ends its app."""
    with suppress(Exception):  # `logging` reports an argument that has no text
        if "`streamfw " in (text := record.getMessage()):
            record.msg = completed(text) if record.levelno >= logging.ERROR else with_program(text)
            record.args = ()
    return True


def proposed(*words: str) -> str:
    """Return the command line ``streamfw`` with these words, quoted for a shell."""
    return _with_options(f"{program()} {shlex.join(words)}")


def completed(error: str) -> str:
    """Add the options to each command in backticks in the text of an error."""
    return with_program(_COMMAND.sub(lambda found: f"`{_with_options(found[1])}`", error))


def _with_options(command: str) -> str:
    for option, value in _options.get({}).items():
        if option == "--app" and "create-groups" in command.split():  # its app is an argument
            continue
        command = command.replace(f" {option} MODULE:APP", "")
        if option not in command.split():
            command += f" {option} {value}"
    return command
