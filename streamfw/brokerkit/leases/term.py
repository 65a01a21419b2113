"""The times of a lease.

An outage that is shorter than the option ``lease`` must not end a lease, although it may begin just before a renewal.
So the server stores a longer time, the *term*. Sources and their statements know only the term. Its parts are:

    | until the renewal: 10 % | an outage of ``lease`` seconds: 75 % | reconnecting: 10 % | giving up: 5 % |

The owner gives up before the term ends, so its cancelled handlers have ended when another process takes over.
"""

from __future__ import annotations

from typing import Final

__all__ = ["RENEW_AFTER", "VALID_FOR", "retry_pause", "term_of"]

RENEW_AFTER: Final = 0.1
VALID_FOR: Final = 0.95


def term_of(lease: float) -> float:
    """Return the seconds for which a claim or a renewal is stored, for the option ``lease``."""
    return lease / 0.75


def retry_pause(term: float) -> float:
    """Return the seconds after a failed renewal until the next one."""
    return min(1.0, term / 40)
