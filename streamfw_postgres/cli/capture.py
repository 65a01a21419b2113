"""``streamfw capture``: sends the changes of tables to another broker, from a configuration file alone."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, get_type_hints

import typer

from streamfw.app import App
from streamfw.app.process import run
from streamfw.brokerkit.option_errors import WrongOptions
from streamfw.cli.output import CommandError, reporting, say, warn_of_placeholders
from streamfw.codec.type_hints import without_none
from streamfw.config.reading import PREFIX, read_options
from streamfw.errors import ConfigError
from streamfw_postgres.capture import capture as capture_app
from streamfw_postgres.capture import change_shards, create_missing

from .wal import show_steps

__all__ = ["capture"]

_BROKERS = ("source", "target")


@reporting
def capture(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A TOML file with source, target and tables.")],
    create: Annotated[
        bool,
        typer.Option("--create", help="First create what the source lacks: a replication slot, and tables of our own."),
    ] = False,
    http: Annotated[
        str | None, typer.Option("--http", metavar="[HOST:]PORT", help="Serve health and metrics there.")
    ] = None,
    reshard: Annotated[
        bool, typer.Option("--reshard", help="Only change the number of shards to that of the file, and exit.")
    ] = False,
) -> None:
    """Send the changes of tables from Postgres to another broker, until it is stopped.

    STREAMFW_SOURCE and STREAMFW_TARGET override the URLs in the file, so that it needs no passwords.
    """
    app = _app(file, capture_app)
    app.build()
    if reshard:
        show_steps(asyncio.run(change_shards(app)), False, "executed", "\n")
        return
    if create:
        for step in asyncio.run(create_missing(app)):
            say(f"executed {step}")
    raise typer.Exit(run(app, None, http=http))


def _app(file: Path, make: Callable[..., App]) -> App:
    """Return the app of a file, whose options are the parameters of `make`."""
    hints = get_type_hints(make) | {"tables": list[str]}
    kinds = {name: without_none(hint) for name, hint in hints.items() if name not in ("return", *_BROKERS)}
    # The app reads the other variables, and would report these as unknown.
    ours = [name for name in os.environ if name.partition("__")[0] in [PREFIX + one.upper() for one in _BROKERS]]
    options, errors = read_options(file, kinds, _BROKERS, {name: os.environ.pop(name) for name in ours})
    if not errors and "tables" not in options:
        errors.append(ConfigError("tables", 'is missing: write tables = ["orders"], above the first [section]'))
    if errors:
        raise ExceptionGroup(f"mistakes in {file}", errors)
    warn_of_placeholders({name: options[name] for name in _BROKERS})
    # A bare URL keeps the options that streamfw.toml has for its broker.
    options |= {name: options[name]["url"] for name in _BROKERS if len(options[name]) == 1}
    try:
        return make(**options)
    except WrongOptions as error:
        raise ExceptionGroup(f"mistakes in {file}", [CommandError(one) for one in error.mistakes]) from None
