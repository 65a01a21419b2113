"""Typer programs whose help shows no type beside flags, and whose commands get the options of their group."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import typer
from typer.core import TyperCommand, TyperGroup

__all__ = ["Program"]

F = TypeVar("F", bound=Callable[..., Any])


def _without_flag_types(parameters: list[Any]) -> list[Any]:
    for parameter in parameters:
        if getattr(parameter, "is_flag", False) and parameter.metavar is None:
            parameter.metavar = ""
    return parameters


class _Command(TyperCommand):
    def get_params(self, ctx: Any) -> list[Any]:
        return _without_flag_types(super().get_params(ctx))

    def invoke(self, ctx: Any) -> Any:
        for name, value in ctx.parent.params.items() if ctx.parent else ():
            if value is None or value is False:
                continue
            if name not in ctx.params:
                ctx.fail(f"{ctx.info_name} has no option --{name}; leave it out")
            if ctx.params[name] not in (None, False, value):
                ctx.fail(f"--{name} is given twice, with different values; give it once")
            ctx.params[name] = value
        return super().invoke(ctx)


class _Group(TyperGroup):
    def get_params(self, ctx: Any) -> list[Any]:
        return _without_flag_types(super().get_params(ctx))


class Program(typer.Typer):
    """A program or a group of commands."""

    def __init__(self, **options: Any) -> None:
        super().__init__(cls=_Group, pretty_exceptions_enable=False, **options)

    def command(self, name: str | None = None, **options: Any) -> Callable[[F], F]:
        """See `typer.Typer.command`."""
        return super().command(name, cls=_Command, **options)
