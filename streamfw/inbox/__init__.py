"""The inbox: handles each message once, although brokers deliver some of them twice."""

from streamfw.deprecated.imports import keep_names

from .inbox import Inbox, InboxMode

__all__ = ["Inbox", "InboxMode"]

keep_names(__name__)  # Names that have moved out of this module can still be imported.
