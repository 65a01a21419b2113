"""Purging the queue of one group, and discarding one message, on any broker.

``streamfw purge``, ``streamfw discard`` and the dashboard use it. `administration.removing` has the steps.
"""

from streamfw.administration.removing import Removed, discard, purge

__all__ = ["Removed", "discard", "purge"]
