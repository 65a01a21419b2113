"""The times of a lease.

An outage that is shorter than the option ``lease`` must not end a lease, although it may begin just before a renewal.
So the server stores a longer time, the *term*. Sources and their statements know only the term. Its parts are:

    | until the renewal: 10 % | an outage of ``lease`` seconds: 75 % | reconnecting: 10 % | giving up: 5 % |

The owner gives up before the term ends, so its cancelled handlers have ended when another process takes over.

The tenth for reconnecting has room for `retry_pause`, `reconnect_pause` and a renewal, whatever the timeouts of a
connection are; see `pace`. The grace after a longer outage has room for at least twice as much.
"""

from __future__ import annotations

from typing import Final

RENEW_AFTER: Final = 0.1
"""The part of a term between two renewals."""
VALID_FOR: Final = 0.95
"""The part of a term for which a process relies on it."""
PERMITS_LEASE: Final = 15.0
"""Seconds of an outage that the permits in a store survive."""


def term_of(lease: float) -> float:
    """Return the seconds that the server stores for a claim or a renewal: 4/3 of the option ``lease``."""
    return lease / 0.75


def retry_pause(term: float) -> float:
    """Return the seconds after a failed renewal until the next one."""
    return min(1.0, term / 40)


def reconnect_pause(term: float) -> float:
    """Return the seconds between two attempts to connect that have no answer."""
    return 2 * min(0.75, retry_pause(term))


def longest_silence(term: float) -> float:
    """Return the seconds that a renewal waits for its answer. The least still fits into the shortest term."""
    return max(0.75, term / 4)


def grace_of(term: float) -> float:
    """Return the seconds that claims wait after a long outage, so that all owners can renew their leases."""
    return min(5.0, term / 4)
