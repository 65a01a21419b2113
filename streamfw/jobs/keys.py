"""The keys and tags of records. Those that are no ids begin with a space."""

from __future__ import annotations

import hashlib
import re
from typing import Final, TypeGuard

THEN: Final = ".then"  # follows the id of a set in that of its final message


def digest(*texts: str) -> str:
    """Return 32 characters that stand for these texts."""
    return hashlib.sha256(ascii(texts).encode()).hexdigest()[:32]


def key_of(identity: object) -> str:
    """Return the key for any message id. Raises `TypeError` if it is no text."""
    if not isinstance(identity, str):
        raise TypeError(f"the id of a job is the text that its publish returned, not {type(identity).__name__}")
    if identity.isascii() and identity.isprintable() and 0 < len(identity) <= 200 and identity[0] not in " #":
        return identity
    return f"#{digest(identity)}"


def is_digest(identity: str) -> bool:
    """Return whether a text looks like the key of an id that is too long or not plain."""
    return re.fullmatch("#[0-9a-f]{32}", identity) is not None


def is_id(key: str | None) -> TypeGuard[str]:
    """Return whether a key or a tag stands for an id. A tag that does is the set of its record."""
    return key is not None and key[0] != " "


def job_key(key: str) -> str:
    """Return the key of the job that a report is about. Any other key is returned as it is."""
    return key.removeprefix(" run ")


def run_key(key: str) -> str:
    """Return the key of the record that reports a running handler."""
    return f" run {key}"


def sets_tag(name: str) -> str:
    """Return the tag of the sets at a name, until they are closed."""
    return f" sets {digest(name)}"


def claim_key(address: str, name: str, unique_key: str) -> str:
    """Return the key of the record whose tag is the set with a unique key."""
    return f" set {digest(address, name, unique_key)}"


def unique_tag(address: str, name: str, unique_key: str) -> str:
    """Return the tag of the jobs with a unique key, at the broker with this address."""
    return f" unique {digest(address, name, unique_key)}"
