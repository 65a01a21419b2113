"""A Redis Cluster of Debian's server, on loopback. It takes three seconds to form, so tests share one where they can.

A node counts as failed only while a test waits for an election, so a busy machine causes no failover.
"""

import secrets
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.crc import key_slot
from redis.retry import Retry

from tests.helpers import PATIENCE, eventually_blocking

from ._homes import free_port
from .redis import Redis, own

__all__ = ["Cluster", "own_cluster"]

_SLOTS = 16384
_NEVER = 3_600_000  # milliseconds


class Cluster:
    """Nodes with one password. The first `shards` begin as primaries, and each further one as a replica."""

    def __init__(self, nodes: list[Redis], shards: int, ca: Path | None) -> None:
        self.nodes, self.password = nodes, nodes[0].password
        self._shards, self._ca = shards, ca
        self._down: set[Redis] = set()
        self._turn = threading.Lock()
        self._ids = {node: self.ask(node, "CLUSTER", "MYID") for node in nodes}

    @property
    def url(self) -> str:
        return self.url_of(*self.nodes[: self._shards])

    def url_of(self, *seeds: Redis) -> str:
        return f"redis+cluster://:{self.password}@{','.join(f'127.0.0.1:{node.port}' for node in seeds)}"

    @property
    def up(self) -> list[Redis]:
        return [node for node in self.nodes if node not in self._down]

    def client(self) -> redis.RedisCluster:
        """A client that is independent of streamfw."""
        return redis.RedisCluster("127.0.0.1", self.up[0].port, password=self.password, protocol=2)

    def ask(self, node: Redis, *command: object) -> Any:
        """Return a node's answer as it comes."""
        options: dict[str, Any] = {"password": self.password, "protocol": 2, "retry": Retry(NoBackoff(), 0)}
        options |= {"socket_timeout": PATIENCE, "socket_connect_timeout": PATIENCE}
        if self._ca is None:
            connection = redis.Connection("127.0.0.1", node.port, **options)
        else:
            connection = redis.SSLConnection(host="localhost", port=node.port, ssl_ca_certs=str(self._ca), **options)
        try:
            connection.send_command(*command)
            return connection.read_response()
        finally:
            connection.disconnect()

    def ask_all(self, *command: object) -> list[Any]:
        return [self.ask(node, *command) for node in self.up]

    def cut_clients(self) -> None:
        """Close the connections of all clients, but not in the middle of a move, which has connections too."""
        with self._turn:
            self.ask_all("CLIENT", "KILL", "TYPE", "normal")

    def form(self, bus_ports: list[int]) -> None:
        primaries = self.nodes[: self._shards]
        for number, node in enumerate(self.nodes):
            self.ask(node, "CLUSTER", "SET-CONFIG-EPOCH", number + 1)
        for number, node in enumerate(primaries):
            first, behind = (_SLOTS * at // self._shards for at in (number, number + 1))
            self.ask(node, "CLUSTER", "ADDSLOTSRANGE", first, behind - 1)
        for number, node in enumerate(self.nodes):
            for other, bus_port in zip(self.nodes[:number], bus_ports, strict=False):
                self.ask(node, "CLUSTER", "MEET", "127.0.0.1", other.port, bus_port)
        eventually_blocking(
            lambda: all(one in view for view in self.ask_all("CLUSTER", "NODES") for one in self._ids.values())
        )
        for number, node in enumerate(self.nodes[self._shards :]):
            self.ask(node, "CLUSTER", "REPLICATE", self._ids[primaries[number % self._shards]])
        self.until_well()

    def until_well(self) -> None:
        """Wait until the running nodes serve, agree on the primaries, and their replicas are connected."""

        def is_well() -> bool:
            maps = {str([(one[:2], one[2][2]) for one in slots]) for slots in self.ask_all("CLUSTER", "SLOTS")}
            serving = all(b"cluster_state:ok" in info for info in self.ask_all("CLUSTER", "INFO"))
            replicating = all(role[0] == b"master" or role[3] == b"connected" for role in self.ask_all("ROLE"))
            return len(maps) == 1 and serving and replicating

        eventually_blocking(is_well)

    def primary(self, tag: str = "default") -> Redis:
        """Return the node that has a tag's slot."""
        slot = key_slot(tag.encode())
        (port,) = [one[2][1] for one in self.ask(self.up[0], "CLUSTER", "SLOTS") if one[0] <= slot <= one[1]]
        return next(node for node in self.nodes if node.port == port)

    def other_primaries(self, tag: str = "default") -> list[Redis]:
        primary = self.primary(tag)
        return [node for node in self.up if node is not primary and self.ask(node, "ROLE")[0] == b"master"]

    def replica(self, primary: Redis) -> Redis:
        return next(node for node in self.up if self.ask(node, "ROLE")[::2][:2] == [b"slave", primary.port])

    def keys(self, node: Redis, tag: str = "default") -> list[bytes]:
        return self.ask(node, "CLUSTER", "GETKEYSINSLOT", key_slot(tag.encode()), 100_000)

    def migration(self, tag: str = "default") -> Iterator[bytes | None]:
        """Move a tag's slot to the next primary, as ``redis-cli --cluster reshard`` does. Yields once before the first
        key, and then each key that has moved."""
        slot, source, others = key_slot(tag.encode()), self.primary(tag), self.other_primaries(tag)
        target = next((node for node in others if self.nodes.index(node) > self.nodes.index(source)), others[0])
        self.ask(target, "CLUSTER", "SETSLOT", slot, "IMPORTING", self._ids[source])
        self.ask(source, "CLUSTER", "SETSLOT", slot, "MIGRATING", self._ids[target])
        yield None
        while keys := self.keys(source, tag):
            for key in keys:
                self.ask(source, "MIGRATE", "127.0.0.1", target.port, key, 0, _NEVER, "AUTH", self.password)
                yield key
        for node in dict.fromkeys((target, source, *others)):
            self.ask(node, "CLUSTER", "SETSLOT", slot, "NODE", self._ids[target])
        self.until_well()

    def move(self, tag: str = "default") -> None:
        with self._turn:
            for _ in self.migration(tag):
                pass

    @contextmanager
    def moving(self, tag: str, pause: float) -> Iterator[list[Exception | None]]:
        """Move a slot again and again, in a thread. The list gets an element per move.

        It rests at least as long as it has moved. On a slow machine, the moves would otherwise be one long outage.
        """
        moves: list[Exception | None] = []
        stopped = threading.Event()

        def keep_moving() -> None:
            try:
                took = 0.0
                while not stopped.wait(max(pause, took)):
                    began = time.monotonic()
                    self.move(tag)
                    took = time.monotonic() - began
                    moves.append(None)
            except Exception as error:
                moves.append(error)

        thread = threading.Thread(target=keep_moving)
        thread.start()
        try:
            yield moves
        finally:
            stopped.set()
            thread.join()
        assert not any(moves), moves[-1]

    def switch_over(self, tag: str = "default") -> None:
        """Let the primary of a tag and its replica change places, as for maintenance."""
        replica = self.replica(self.primary(tag))

        def has_switched() -> bool:
            if self.ask(replica, "ROLE")[0] == b"master":
                return True
            self.ask(replica, "CLUSTER", "FAILOVER")  # it gives up after five seconds
            with suppress(AssertionError):
                eventually_blocking(lambda: self.ask(replica, "ROLE")[0] == b"master", 10)
            return False

        with self._node_timeout(5000):
            eventually_blocking(has_switched)
        self.until_well()

    def stop(self, primary: Redis, *, freeze: bool = False) -> Redis:
        """Kill or freeze a primary, and return its replica. The primary first holds back all writes until that replica
        has the answered ones, because the cluster would lose the others."""
        replica = self.replica(primary)
        self.ask(primary, "CLIENT", "PAUSE", _NEVER, "WRITE")
        written = self.ask(primary, "ROLE")[1]
        eventually_blocking(lambda: self.ask(replica, "ROLE")[4] >= written)
        assert primary.process is not None
        if freeze:
            primary.process.send_signal(signal.SIGSTOP)
        else:
            primary.kill()
        self._down.add(primary)
        return replica

    def fail_over(self, replica: Redis, *, elected: bool) -> None:
        """Promote the replica of a stopped primary: by the cluster's own election, or at once."""
        if not elected:
            self.ask(replica, "CLUSTER", "FAILOVER", "TAKEOVER")
        with self._node_timeout(2000 if elected else _NEVER):
            eventually_blocking(lambda: self.ask(replica, "ROLE")[0] == b"master")
        self.until_well()

    @contextmanager
    def _node_timeout(self, milliseconds: int) -> Iterator[None]:
        """The pauses between two elections are multiples of this time too."""
        self.ask_all("CONFIG", "SET", "cluster-node-timeout", milliseconds)
        yield
        self.ask_all("CONFIG", "SET", "cluster-node-timeout", _NEVER)

    def bring_back(self, node: Redis) -> None:
        """Start a stopped primary again, and wait until it is a replica."""
        node.kill()
        node.start()
        eventually_blocking(lambda: "Ready to accept" in (node.home / "log").read_text())
        eventually_blocking(lambda: self.ask(node, "ROLE")[0] == b"slave")
        self._down.discard(node)
        self.until_well()


@contextmanager
def own_cluster(
    run: Path, shards: int = 3, replicas: int = 0, ca: Path | None = None, **more: object
) -> Iterator[Cluster]:
    """A cluster with this many replicas in all. `ca`: for nodes whose settings in `more` ask for TLS."""
    password, bus_ports = secrets.token_hex(8), [free_port() for _ in range(shards + replicas)]
    settings = {"cluster_enabled": "yes", "cluster_node_timeout": _NEVER, "cluster_allow_replica_migration": "no"}
    settings |= {"masterauth": password, "repl_diskless_sync_delay": 0, "repl_ping_replica_period": 1, **more}
    with ExitStack() as stack:
        nodes = [stack.enter_context(own(run, requirepass=password, cluster_port=bus, **settings)) for bus in bus_ports]
        cluster = Cluster(nodes, shards, ca)
        cluster.form(bus_ports)
        yield cluster
