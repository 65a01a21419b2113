"""The public names of `streamfw.contracts.administration`, for programs that inspect and manage queues."""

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
