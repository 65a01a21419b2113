"""The keys and tags of the records in a store of jobs.

A *key* identifies a record, and a *tag* joins several, such as the members of a set. The key of a job or a set is its
id, or a digest of that. All other keys and tags begin with a space, so they never collide with an id.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final, TypeGuard

FINAL_SUFFIX: Final = ".then"  # the id of a set's final message is the id of the set plus this


def digest(*texts: str) -> str:
    """Return 32 characters that stand for these texts."""
    return hashlib.sha256(ascii(texts).encode()).hexdigest()[:32]


def key_of(message_id: object) -> str:
    """Return the key for any message id: the id itself, or a digest if it is too long or not plain.

    Raises `TypeError` if the id is no string.
    """
    if not isinstance(message_id, str):
        raise TypeError(f"the id of a job is the text that its publish returned, not {type(message_id).__name__}")
    if message_id.isascii() and message_id.isprintable() and 0 < len(message_id) <= 200 and message_id[0] not in " #":
        return message_id
    return f"#{digest(message_id)}"


def is_digest(text: str) -> bool:
    """Return whether a text looks like the key of an id that is too long or not plain."""
    return re.fullmatch("#[0-9a-f]{32}", text) is not None


def is_id(key: str | None) -> TypeGuard[str]:
    """Return whether a key or a tag stands for an id. A tag that does is the set of its record."""
    return key is not None and key[0] != " "


def job_key(key: str) -> str:
    """Return the key of the job that a report is about. Any other key is returned as it is."""
    return key.removeprefix(" run ")


def report_key(key: str) -> str:
    """Return the key of the record that reports a running handler."""
    return f" run {key}"


def open_sets_tag(name: str) -> str:
    """Return the tag that the sets of a queue have until they are closed."""
    return f" sets {digest(name)}"


def claim_key(address: str, name: str, unique_key: str) -> str:
    """Return the key of the record by which a set claims a unique key. That record has the set as its tag."""
    return f" set {digest(address, name, unique_key)}"


def unique_tag(address: str, name: str, unique_key: str) -> str:
    """Return the tag of the jobs with a unique key, at the broker with this address."""
    return f" unique {digest(address, name, unique_key)}"
