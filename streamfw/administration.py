"""For programs that look after queues: the public names of `streamfw.contracts.administration`."""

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
