"""Names that are imported only when they are used. Each program needs a new process, which has not loaded them."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

LAZY = "lazy " if sys.version_info >= (3, 15) else ""


def error_of(program):
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stderr


def test_a_constraint_holds_although_pydantic_is_not_loaded_yet():
    program = f"""
from __future__ import annotations
from dataclasses import dataclass
from typing import Annotated
{LAZY}from pydantic import Field
from streamfw.codec import JsonCodec
@dataclass
class Order:
    quantity: Annotated[int, Field(gt=0)]
JsonCodec().decoder(Order)(b'{{"quantity": -5}}')
"""
    assert "greater than 0" in error_of(program)


@pytest.mark.parametrize(
    ("at_top", "statement"),
    [
        (f"{LAZY}from streamfw import Retry as Again", "Again(5)"),
        (f"{LAZY}import streamfw as fw", "fw.Retry(5)"),
        ("import streamfw", "streamfw.Drop"),
        ("", "from streamfw import DeadLetter; DeadLetter('no')"),
    ],
)
def test_a_bare_outcome_is_refused(at_top, statement):
    program = f"""
from streamfw import App, subscriber
{at_top}
@subscriber("orders")
async def ship(order: int) -> None:
    {statement}
App(ship, broker="memory://").build()
"""
    assert "neither raised nor returned" in error_of(program)
