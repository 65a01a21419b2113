"""The public names of `streamfw.contracts.administration`, for programs that inspect and manage queues.

The modules of this package are what commands and the dashboard read and change from outside an app.

Messages and their queue are *left behind* if no process reads them any more, because the app no longer has their group,
or no longer subscribes to their name (a *former name*). A process is *silent* if it has stopped renewing its report in
the database.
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
