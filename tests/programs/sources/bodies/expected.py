"""Prints each body as its library decodes it, without streamfw."""

from cases import CASES, library, show

for case in CASES:
    show(case, library.decode(case.body, case.annotation))
