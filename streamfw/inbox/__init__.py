"""The inbox: handles each message once, although brokers deliver some of them twice.

An *inbox* is middleware that skips messages which were handled before. A *mark* is its stored record that a message
was handled. Beside the message's id, a mark has *tags*: 64-bit hashes that tell messages with the same id apart. A
message is *taken* if it has a mark, or a process has claimed it in the store.

- A message's *name* is the topic, subject or route that it was published to.
- The *verdict* of a call says which of its messages have succeeded.
- In a *fan-out*, every process gets every message.
- A *stamp* is a random header by which streamfw's own senders identify one publish, in all its copies.
"""

from .inbox import Inbox, InboxMode

__all__ = ["Inbox", "InboxMode"]
