"""The switches of the mutants. The mutated source imports a copy of this module."""

import os
import re
from collections import defaultdict

# Reading a switch adds its number. That takes no Python call, which some tests would count.
IS_ON = defaultdict(bool)
if number := os.environ.get("TEST_MUTANT"):
    IS_ON[int(number)] = True

_MARK = re.compile(r"/\*planted (\d+):(.*?)\*/")


def switched(statement):
    """Replace each mark in a statement with its text if its mutant is on, and otherwise remove it."""
    if not isinstance(statement, str) or "/*planted" not in statement:
        return statement
    return _MARK.sub(lambda mark: mark[2] if IS_ON[int(mark[1])] else "", statement)
