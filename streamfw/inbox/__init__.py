"""The inbox: handles each message once, although brokers deliver some of them twice."""

from .inbox import Inbox, InboxMode

__all__ = ["Inbox", "InboxMode"]
