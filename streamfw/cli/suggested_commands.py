"""Adds ``--app`` and ``--broker`` to the commands that errors and hints suggest.

A suggested command then works on the same broker as the command that has printed it.

For example, ``streamfw dlq --app shop:app`` suggests ``streamfw dlq list orders.dead --app shop:app``. The code that
writes a hint does not know the command line, so `suggesting_options` keeps the two options in a context variable while
a command runs. `with_program_name` replaces the word ``streamfw`` by the name under which the program was started.
"""

from __future__ import annotations

import logging
import re
import shlex
from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final

from streamfw.errors import redact
from streamfw.util.program import program_name, with_program_name

# Option -> its value, quoted for a shell.
_current_options: Final[ContextVar[Mapping[str, str]]] = ContextVar("options")
_LOGGERS: Final = ("streamfw", "streamfw.postgres", "streamfw.mysql", "streamfw.kafka")  # those with hints
# A command in backticks. The four excluded commands are left as they are.
_SUGGESTED_COMMAND: Final = re.compile(r"`(streamfw (?!run|check|capture|asyncapi)[a-z][^`\n]*)`")


@contextmanager
def suggesting_options(app: object, broker: object) -> Generator[None, None, None]:
    """Within this block, add ``--app`` and ``--broker`` to suggested commands, also to those in logged errors.

    A URL that may hold a secret is shown as the word URL.
    """
    options = {"--app": shlex.quote(app)} if isinstance(app, str) else {}
    if isinstance(broker, str):
        # `redact` hides a URL's secrets.
        options["--broker"] = shlex.quote(broker) if redact(broker) == broker else "URL"
    token = _current_options.set(options)
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(_complete_log_record)
    try:
        yield
    finally:
        for name in _LOGGERS:
            logging.getLogger(name).removeFilter(_complete_log_record)
        _current_options.reset(token)


def _complete_log_record(record: logging.LogRecord) -> bool:
    """Complete the commands in a log record.

    As a logging filter, it returns True to keep the record. It is needed because ``streamfw run`` logs the error that
    ends its app. Records below ERROR get only the program's name.
    """
    with suppress(Exception):  # if the record cannot be formatted, `logging` reports that itself
        if "`streamfw " in (text := record.getMessage()):
            record.msg = complete_commands(text) if record.levelno >= logging.ERROR else with_program_name(text)
            record.args = ()
    return True


def suggest_command(*words: str) -> str:
    """Return the command line ``streamfw`` with these words and the current options, quoted for a shell."""
    return _with_options(f"{program_name()} {shlex.join(words)}")


def complete_commands(error: str) -> str:
    """Add the options to each command in backticks in the text of an error."""
    return with_program_name(_SUGGESTED_COMMAND.sub(lambda match: f"`{_with_options(match[1])}`", error))


def _with_options(command: str) -> str:
    """Return `command` with the current ``--app`` and ``--broker``, unless it has them already."""
    for option, value in _current_options.get({}).items():
        if option == "--app" and "create-groups" in command.split():  # its app is an argument
            continue
        command = command.replace(f" {option} MODULE:APP", "")  # a placeholder gives way to the real value
        if option not in command.split():
            command += f" {option} {value}"
    return command
