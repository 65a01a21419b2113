"""Checks the indices of a `PartialFailure`."""

from collections.abc import Iterable

__all__ = ["check_indices"]


def check_indices(indices: Iterable[int], size: int) -> None:
    """Raise `IndexError` if an index lies outside a batch of `size`. Then no element is known to have succeeded."""
    wrong = [index for index in indices if not 0 <= index < size]
    if wrong:
        raise IndexError(f"PartialFailure names the elements {wrong} of a batch of {size}")
