"""Seeded combinations of capabilities: a few with every value, and more with every pair of values.

`seek`, `tombstones` and `json_content_type` have no axis, because each decides one call and meets no other capability.
The kit does not apply to a source with `at_most_once`.
"""

import itertools
import random

from streamfw.broker import Capabilities

AXES = {
    "settlement": ["immediate", "grouped", "positional", "sent"],
    "retry": [False, True],
    "retry_after": [0.0, 0.5],
    "overtaking": [False, True],
    "longest_pause": [None, 900.0],
    "delay": [None, 0.1],
    "release": [False, True],
    "release_keys": [False, True],
    "attempts": ["process", "durable"],
    "dead_letter": [False, True],
    "ordered_by": [frozenset(one) for one in ((), ("key",), ("partition",), ("key", "partition"))],
    "limits": [frozenset(one) for one in ((), ("group",), ("key",), ("group", "key"))],
    "priorities": [False, True],
    "transactions": [False, True],
    "publishing_transactions": [False, True],
    "replies": [False, True],
    "kept": [False, True],
    "prefetch": [1, 100, 500],
    "max_body": [None, 1_000_000],
}


def is_valid(values: dict) -> bool:
    if values["release_keys"] and not values["release"]:
        return False
    # The kit expects that its short retries keep an order, so only longer ones may be overtaken.
    return not values["overtaking"] or bool(values["retry"] and values["retry_after"])


def covering(strength: int, seed: int = 0) -> list[Capabilities]:
    """Return combinations in which all valid choices of `strength` values occur together."""
    chance = random.Random(seed)
    drawn = ({axis: chance.choice(values) for axis, values in AXES.items()} for _ in itertools.count())
    candidates = list(itertools.islice(filter(is_valid, drawn), 400))
    covers = [set(itertools.combinations(one.items(), strength)) for one in candidates]
    missing = set().union(*covers)
    chosen = []
    while missing:
        best = max(range(len(candidates)), key=lambda place: len(covers[place] & missing))
        missing -= covers[best]
        chosen.append(Capabilities(**candidates[best]))
    return chosen


EACH_VALUE = covering(1)
EACH_PAIR = covering(2)
