"""Comparisons of figures that have one value per round."""

import statistics
from collections.abc import Sequence

__all__ = ["indistinguishable", "median", "ratios"]

median = statistics.median


def ratios(values: Sequence[float], others: Sequence[float]) -> list[float]:
    """Divide within each round, because machines drift."""
    return [value / other for value, other in zip(values, others, strict=False) if other]


def indistinguishable(values: Sequence[float], others: Sequence[float]) -> bool:
    """Say whether the difference is within the spread: the two ranges overlap."""
    return min(values) <= max(others) and min(others) <= max(values)
