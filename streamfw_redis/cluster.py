"""Follows one slot of a Redis Cluster through failovers and migrations.

Theory of operation
    All connections lead to the primary of the slot. A node that no longer has the slot answers ``MOVED`` without
    running the command. That node is then asked for the map of slots, and the command is sent again.

    While the slot migrates, its keys are divided between two nodes, and no script can be atomic. So commands wait for
    the end of the migration, and ``ASK`` is not followed. A node would still begin a script whose keys it all has, and
    stop it half done at a key that the script has just deleted. So each script names one key that never exists.

    A primary that is frozen or cut off answers nothing. The map leaves it out after the failover, and its connections
    are closed then. Connections to a node that is still in the map stay open: their commands get a definite answer, and
    a channel misses nothing, because the cluster sends ``PUBLISH`` to all nodes.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from typing import Any, Final

import hiredis

from streamfw.brokerkit.secrets import SecretUnavailable
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable

from .errors import Redirected, answered
from .guides import Guides
from .login import Place, log_in, shown
from .settings import Settings
from .slots import Slot, slot_of
from .wire import Argument, Socket, pack

_log = logging.getLogger("streamfw.redis")
_EVERY = 1.0  # seconds between two questions
_GRACE: Final = 1.0  # seconds for the last answers of a node that has left the map by giving away its last slot
_TRIED: Final = 4  # nodes that can be asked within ``connect_timeout``
_MIGRATING: Final = "is migrating; if no migration is running, finish it with `redis-cli --cluster fix`"
_REDIRECTIONS: Final = {
    "MOVED": "has moved, and the nodes do not agree where to",
    "ASK": _MIGRATING,
    "TRYAGAIN": _MIGRATING,
    "CLUSTERDOWN": "is not served, because the cluster is down; see `redis-cli --cluster check`",
}


class Cluster(Guides):
    """The nodes of a cluster: those of the URL, and those of the last map. The slot's primary is asked first."""

    def __init__(self, settings: Settings, slot: Slot, owner: Supervisor) -> None:
        super().__init__(settings, _EVERY, f"no node of the cluster names the primary of slot {slot.number}", owner)
        self._slot = slot
        self._map: list[tuple[range, list[Place]]] = []  # slots, with their primary and then its replicas
        self._opened: dict[Socket, Place] = {}
        self._unlisted_since: dict[Place, float] = {}  # the nodes of `_opened` that the map lacks

    @property
    def _timeout(self) -> float:
        return self._settings.connect_timeout / min(len(self._places), _TRIED)

    @property
    def _nodes(self) -> list[Place]:
        return list(dict.fromkeys(node for _, nodes in self._map for node in nodes))

    def _primary_of(self, slot: int) -> Place | None:
        return next((nodes[0] for slots, nodes in self._map if slot in slots), None)

    async def _log_in(self, place: Place) -> Socket:
        def opened(socket: Socket) -> None:
            self._opened[socket] = place

        try:
            socket = await log_in(self._settings, place, self._settings.connect_timeout, self._tasks, opened)
        except SecretUnavailable:
            raise
        except BrokerUnavailable as error:  # the address may differ from the URL's, as behind a NAT
            raise BrokerUnavailable(
                f"{error}; the cluster announces that address for slot {self._slot.number}"
            ) from None
        self._ask_first(place)
        return socket

    def _ask_first(self, node: Place) -> None:
        self._places.sort(key=lambda place: place != node)

    async def _ask_one(self, guide: Place) -> Place:
        socket = await self._socket_to(guide, self._timeout)
        if socket.facts.get(b"mode") != b"cluster":
            scheme = "rediss" if self._settings.tls else "redis"
            raise BrokerRefused(f"{shown(guide)} does not run in cluster mode; write {scheme}:// in the URL")
        ranges = await self._answer(socket, guide, ("CLUSTER", "SLOTS"))
        if not any(first <= self._slot.number <= last for first, last, *_ in ranges):
            raise BrokerUnavailable(f"{shown(guide)} knows no node with that slot; see `redis-cli --cluster check`")
        self._map = [(range(first, last + 1), [_place(one, guide) for one in nodes]) for first, last, *nodes in ranges]
        return self._note_map()

    def _note_map(self) -> Place:
        primary = self._primary_of(self._slot.number)
        nodes = self._nodes
        assert primary is not None
        known = dict.fromkeys((*self._settings.hosts, *nodes))
        self._places = list(dict.fromkeys((*(place for place in self._places if place in known), *known)))
        if self._primary is not None and primary != self._primary:
            moved = f"slot {self._slot.number} has moved from {shown(self._primary)} to {shown(primary)}"
            if self._primary in nodes:
                _log.info("%s", moved)
            else:
                _log.warning("%s; if that was a failover, what the old primary had not replicated is lost", moved)
        self._close_unlisted(nodes)
        return primary

    def _close_unlisted(self, nodes: Sequence[Place]) -> None:
        now = time.monotonic()
        self._opened = {socket: place for socket, place in self._opened.items() if socket.broken is None}
        unlisted = set(self._opened.values()).difference(nodes)
        self._unlisted_since = {place: self._unlisted_since.get(place, now) for place in unlisted}
        for socket, place in self._opened.items():
            if now - self._unlisted_since.get(place, now) >= _GRACE:
                socket.drop(f"{shown(place)} has failed, or has left the cluster")

    def redirection(self, socket: Socket, error: hiredis.ReplyError, server: str) -> Redirected | None:
        """Return the error for an answer after which the command can be sent again, or None for another answer."""
        code = str(error).partition(" ")[0]
        if code not in _REDIRECTIONS:
            return None
        node = self._opened.get(socket)
        if node is not None and code == "MOVED":
            self._ask_first(node)
        elif node is not None and code == "CLUSTERDOWN":
            self._ask_last(node)  # it may be cut off from the others, which have replaced it
        text = f"{server} takes no commands now ({code}): slot {self._slot.number} {_REDIRECTIONS[code]}"
        return Redirected(text, needs_map=code in ("MOVED", "CLUSTERDOWN"))

    async def ask_primary_of(self, key: bytes, *command: Argument) -> Any:
        """Return the answer of the primary that has a key of any slot, or None if it gives none."""
        place = self._primary_of(slot_of(key))
        return None if place is None else await self._ask_once(place, command)

    async def ask_all(self, *command: Argument) -> list[Any]:
        """Return the answers of the nodes that give one."""
        answers = await asyncio.gather(*[self._ask_once(node, command) for node in self._nodes])
        return [answer for answer in answers if answer is not None]

    async def _ask_once(self, place: Place, command: tuple[Argument, ...]) -> Any:
        try:
            socket = await log_in(self._settings, place, self._timeout, self._tasks)
            try:
                return await self._answer(socket, place, command)
            finally:
                socket.drop()
        except BrokerError:
            return None

    async def _answer(self, socket: Socket, place: Place, command: tuple[Argument, ...]) -> Any:
        server = f"Redis at {shown(place)}"
        try:
            return await socket.ask(pack(command), self._timeout)
        except hiredis.ReplyError as error:
            raise answered(error, server) from None
        except OSError as error:
            raise BrokerUnavailable(f"{server} cannot be reached: {error}") from None


def _place(node: Sequence[Any], asked: Place) -> Place:
    """Read a node of ``CLUSTER SLOTS``. No endpoint means the host that was asked. "?" means that the cluster announces
    host names, and that this node has none."""
    endpoint, port = node[:2]
    if endpoint == b"?":
        endpoint = dict(zip(node[3][::2], node[3][1::2], strict=True)).get(b"ip")
    return endpoint.decode(errors="replace") if endpoint else asked[0], port
