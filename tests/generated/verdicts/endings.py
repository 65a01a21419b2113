"""Runs the programs of its input on whichever streamfw Python finds, and prints how each one ends. See `compare`."""

import asyncio
import json
import logging
import pickle
import secrets
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import streamfw
from tests.features.transactions.sites import Site

from .programs import Program
from .running import Place, finished


async def ending_of(program: Program, where: str) -> list[str]:
    """Return all that remains of a run, or its error."""
    with TemporaryDirectory() as folder:
        broker = f"memory://{secrets.token_hex(5)}" if where == "memory" else None
        place = Place(Site("sqlite", Path(folder, "shop.db")), broker, test_app=where == "testapp")
        try:
            async with finished(program, place, "shop") as service:
                effects = service.effects + [("rejected", number) for number in place.rejected]
        except Exception as error:
            return [f"fails with {type(error).__name__}: {error}"]
    return sorted(" ".join(map(str, effect)) for effect in effects)


def run(program: Program, where: str) -> list[str]:
    try:
        return asyncio.run(ending_of(program, where))
    except SystemExit as error:  # on 0.10.0, a handler's `sys.exit` ends the event loop
        return [f"fails with SystemExit: {error}"]


if __name__ == "__main__":
    assert Path(streamfw.__file__).parents[1].samefile(sys.argv[1]), f"Python has found {streamfw.__file__}"
    logging.disable()
    print(json.dumps([run(program, where) for program, where in pickle.load(sys.stdin.buffer)]))
