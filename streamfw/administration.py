"""The public names of `streamfw.contracts.administration`, for programs that inspect and manage queues."""

from streamfw.contracts.administration import (
    PORTION,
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
    "PORTION",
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
