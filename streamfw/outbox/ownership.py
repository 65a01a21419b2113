"""Decides which relay sends a stored message, when several apps share a store.

A message belongs to the relays of its broker (`owners_of`). If relays read in several groups, each group has a copy of
it, and one copy counts (`left_from`). A message at the wrong broker cannot be taken back, so in doubt it waits.

Credentials, options, default ports, and ``localhost`` or ``127.0.0.1`` make no difference to a broker's address. Two
lists of servers match if they have one server in common. The table ``relay`` lists the known relays.

A message without a relay fails the health of the other relays if it may be their own. That is so if its app has their
name or no name, or if its app only stores messages and has no known relay. A store in memory does not keep apps apart.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator, Sequence
from typing import Final
from urllib.parse import quote

import msgspec

from streamfw.broker import Broker
from streamfw.config.brokers import make_broker
from streamfw.contracts.store.relays import KnownRelay
from streamfw.errors import ConfigError
from streamfw.util.addresses import same_broker

UNNAMED: Final = "default"


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """The app that stored a message. `target`: the address of the broker, empty if the app has not configured it.
    `group` and `relays` are options of its outbox."""

    app: str
    target: str
    group: str = "relay"
    relays: bool = True

    def may_be(self, app: str) -> bool:
        """Return whether this may be an earlier deployment of `app`, which may have had no name then."""
        return self.app in (app, UNNAMED)

    def advice(self, part: str) -> str:
        """Return the report of messages that no running app sends."""
        place = repr(self.target) if self.target else "a broker that it does not configure"
        alias = self.target if self.target and not self.target.startswith("memory:///") else self.app
        setting = " or the setting outbox_aliases" if part == "Outbox" else ""
        return (
            f"app {self.app!r} stored messages for {place}, and no running app sends them: start it, or if they are "
            f"for this app's broker, use {part}(.., aliases=[{alias!r}]){setting}"
        )


def target_of(broker: Broker, app: str) -> str:
    """Return the address of an app's broker. A memory broker without a name belongs to its app."""
    return f"memory:///{quote(app)}" if broker.url == "memory://" else broker.address()


def digest(text: str) -> str:
    """Return a short name for a text."""
    return hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=6).hexdigest()


def spelt(aliases: Sequence[str]) -> tuple[str, ...]:
    """Return the aliases with addresses instead of URLs."""
    return tuple(make_broker("aliases", one).address() if "://" in one else one for one in aliases)


def alias_mistakes(aliases: object) -> Iterator[str]:
    """Yield the mistakes in ``aliases=``."""
    if not isinstance(aliases, list | tuple) or not all(isinstance(one, str) and one for one in aliases):
        yield "aliases= is a list of broker URLs and app names, such as ['kafka://old-host:9092', 'web']"
        return
    try:
        spelt(aliases)
    except ConfigError as error:
        yield str(error)
    except ExceptionGroup as errors:
        yield from map(str, errors.exceptions)


def serves(relay: KnownRelay, origin: Origin) -> bool:
    """Return whether a relay publishes to the broker of `origin`, by its address or an alias."""
    return origin.app in relay.aliases or any(same_broker(origin.target, one) for one in (relay.target, *relay.aliases))


def owners_of(origin: Origin, relays: Sequence[KnownRelay]) -> list[KnownRelay]:
    """Return the relays that may send the messages of `origin`."""
    relays = [one for one in relays if one.target]
    return [one for one in relays if serves(one, origin)] or _guessed(origin, relays)


def _guessed(origin: Origin, relays: Sequence[KnownRelay]) -> list[KnownRelay]:
    """Return the relays for an app without a relay of its own, and without the alias that it should have. Programs of
    earlier releases rely on this guess."""
    found = [one for one in relays if one.app == origin.app]
    if not origin.target:
        found = found or list(relays)
        found = [one for one in found if one.group == origin.group] or found
    elif origin.relays or origin.app == UNNAMED:
        return []
    running = {one.app for one in found if one.alive}
    found = [one for one in found if one.alive or one.app not in running]  # not the former brokers of an app
    return [one for one in found if all(serves(one, Origin(other.app, other.target)) for other in found)]


def left_from(reader: KnownRelay, origin: Origin, owners: Sequence[KnownRelay]) -> float:
    """Return the time from which the group of `reader` leaves the messages of `origin` to another group's copy.

    The copy that counts is that of the owners in the group that the message names, or else that of any owner. An app
    that only stores into the table may name any group by default, so there the group needs a running relay.
    """
    owners = [one for one in owners if one.emit == reader.emit]
    named = [one for one in owners if one.group == origin.group and (one.alive or one.emit or origin.relays)]
    senders = named or owners
    # Another group of the same app is that of another deployment, which may end with copies left.
    if any(one.group == reader.group or (one.app == reader.app and reader in owners) for one in senders):
        return math.inf
    if reader.emit:  # a message is only written while the slot of its group exists
        return math.inf if origin.group == reader.group else 0.0
    return min((one.since for one in senders if one.since is not None), default=math.inf)
