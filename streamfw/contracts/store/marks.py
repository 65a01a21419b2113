"""The marks of handled messages, which a store keeps for the inbox.

A *mark* records that a consumer has handled a message, so that the inbox can skip a duplicate.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from streamfw.contracts.optional import Contract

if TYPE_CHECKING:
    from .transactions import UnitOfWork

__all__ = ["MarkId", "MarkStore", "Marks", "owner_name"]


class MarkId(str):
    """A message id with the facts that tell its uses apart. Its text is unique among the messages of one subscriber.

    A store has one mark per consumer and `message_id`, with a set of tags. Marking adds `tag` and `content`. A message
    is handled if the mark has its `tag` or its `copy_of`. For a message with `content`, `copy_of` has to be the mark's
    only tag. A mark without tags is from an earlier release, and counts for every message, except one that was
    `published` later. `keep`: seconds until the mark may be removed.

    `former` is the tag that an earlier release gives to this message, and perhaps to others. Marking adds it, and also
    ``~former``. So a mark with only the first of the two is from that release, and says that the message is handled.
    """

    message_id: str
    tag: int = 0
    content: int | None = None
    copy_of: int | None = None
    former: int | None = None
    published: float = 0.0
    keep: float | None = None

    def added_tags(self) -> list[int]:
        """Return the tags that marking adds."""
        tags = [tag for tag in (self.tag, self.content) if tag is not None]
        return tags if self.former is None else [*tags, self.former, ~self.former]

    def is_covered(self, tags: Collection[int]) -> bool:
        """Return whether a mark with these distinct tags says that the message is handled."""
        if self.former is not None and self.former in tags and ~self.former not in tags:
            return True
        return self.tag in tags or (self.copy_of in tags and (self.content is None or len(tags) == 1))

    @classmethod
    def of(cls, identity: str) -> MarkId:
        """Return a plain id as a `MarkId`."""
        if isinstance(identity, MarkId):
            return identity
        mark_id = cls(identity)
        mark_id.message_id = identity
        return mark_id


class Marks(ABC):
    """The stored marks, by consumer and message id. A *claim* is a mark of unfinished work, which expires."""

    tagged: bool = False
    """True if the store understands `MarkId`. Others get plain message ids."""

    @abstractmethod
    async def add(self, consumer: str, ids: Sequence[str], unit: UnitOfWork | None = None) -> Collection[str]:
        """Mark these messages as handled, and return those that were not marked before.

        With `unit`, the marks belong to its transaction. If another open transaction has marked a message, wait until
        it ends. Raises `BrokerError`.
        """

    def early(self, consumer: str, ids: Sequence[str]) -> object:
        """Return `Terms.marks` for a transaction in which `add` will probably be called with these messages, to save
        its round trip. None: the store does not do that."""
        return None

    def keep_early(self, marks: object) -> bool:
        """Return True if `add` is not needed, because a transaction has written these `early` marks and all are new."""
        return False

    @abstractmethod
    async def known(self, consumer: str, ids: Sequence[str]) -> Collection[str]:
        """Return those of these messages that are marked as handled."""

    async def _committed(self, consumer: str, ids: Sequence[str], unit: UnitOfWork) -> Collection[str]:
        """Like `known`, but a database first waits in `unit` for transactions that have marked these messages."""
        return await self.known(consumer, ids)

    async def taken(self, consumer: str, owner: str, ids: Sequence[str]) -> Mapping[str, float]:
        """Return what `claim` would, without claiming. Claims of others may be left out."""
        return dict.fromkeys(await self.known(consumer, ids), 0.0)

    @abstractmethod
    async def own(self, owner: str) -> None:
        """Register an owner that keeps its name over restarts, as ``token/name``. It can claim what an earlier owner
        with this name has left, and that one can claim nothing more."""

    @abstractmethod
    async def claim(self, consumer: str, ids: Sequence[str], owner: str, lease: float) -> Mapping[str, float]:
        """Claim these messages for `lease` seconds.

        Return those that `owner` did not get: 0.0 if they are handled, otherwise the seconds until another owner's
        claim expires. Raises `BrokerRefused` if a newer owner has the same name.
        """

    @abstractmethod
    async def renew(self, owner: str, lease: float, claims: Collection[tuple[str, str]]) -> None:
        """Extend these claims of an owner to `lease` seconds from now. `claims`: consumers and message ids."""

    @abstractmethod
    async def finish(self, consumer: str, ids: Sequence[str], owner: str) -> None:
        """Turn claims into marks of handled messages."""

    @abstractmethod
    async def release(self, consumer: str, ids: Sequence[str], owner: str) -> None:
        """Remove claims, so that the messages can be handled again."""

    @abstractmethod
    async def prune(self, age: float, limit: int) -> int:
        """Remove at most `limit` marks that are older than `age` seconds. Return their number."""

    async def expire(self, consumers: Collection[str], age: float, limit: int) -> int:
        """Remove marks whose `MarkId.keep` is over, and those of `consumers` that have none and are older than `age`
        seconds: at most `limit` of each kind. Return their number."""
        return await self.prune(age, limit)


def owner_name(owner: str) -> str:
    """Return the name that an owner (``token/name``) keeps over restarts. It is empty if the owner has none."""
    return owner.partition("/")[2]


class MarkStore(Contract):
    """For a connection: the store of an inbox."""

    @abstractmethod
    def marks(self) -> Marks:
        """Return the marks of handled messages."""
