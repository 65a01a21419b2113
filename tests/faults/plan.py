"""The faults of a run, chosen before it begins. The machine's speed decides when they happen, never which."""

import random
from collections.abc import Mapping
from itertools import cycle, islice

__all__ = ["fault_plan"]


def fault_plan(weights: Mapping[str, int], faults: int, chance: random.Random) -> list[str]:
    """Return `faults` kinds in a random order: each kind once, and the rest by weight."""
    turns = sorted((turn / weight, kind) for kind, weight in weights.items() for turn in range(weight))
    plan = [kind for _, kind in islice(cycle(turns), faults)]
    chance.shuffle(plan)
    return plan
