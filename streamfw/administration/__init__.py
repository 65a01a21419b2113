"""The public names of `streamfw.contracts.administration`, for programs that inspect and manage queues.

The modules of this package are what commands and the dashboard read and change from outside an app.
"""

from streamfw.contracts.administration import (
    Administration,
    DeadLetters,
    Detail,
    Details,
    Discarding,
    Finished,
    LogStatus,
    MessageHistory,
    Pausing,
    Portion,
    QueueStatus,
    Removal,
    Retrying,
    RetryingMessage,
)

__all__ = [
    "Administration",
    "DeadLetters",
    "Detail",
    "Details",
    "Discarding",
    "Finished",
    "LogStatus",
    "MessageHistory",
    "Pausing",
    "Portion",
    "QueueStatus",
    "Removal",
    "Retrying",
    "RetryingMessage",
]
