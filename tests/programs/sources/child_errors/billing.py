"""A function that fails with errors which plain pickling would damage. As a script, it describes them."""

import sqlite3
import traceback
from decimal import Decimal

from pydantic import BaseModel

CAUSES = ["funds", "card", "table", "file"]


class Card(BaseModel):
    number: int


class NoFunds(Exception):
    def __init__(self, *, missing: Decimal) -> None:
        super().__init__(f"{missing} are missing")
        self.missing = missing


def charge(cause: str) -> None:
    match cause:
        case "funds":
            raise NoFunds(missing=Decimal("0.10")) from KeyError("credit")
        case "card":
            Card(number="none")
        case "table":
            sqlite3.connect(":memory:").execute("select * from account")
        case "file":
            open("receipt.pdf").close()


def describe(error: Exception) -> None:
    frame = next(frame for frame in traceback.extract_tb(error.__traceback__) if frame.name == "charge")
    print(ascii((type(error), str(error), vars(error), error.__cause__, frame.lineno, frame.line)))


if __name__ == "__main__":
    import billing  # so that its classes have the same names as for a handler

    for cause in CAUSES:
        try:
            billing.charge(cause)
        except Exception as error:
            describe(error)
