"""What a transport runs on: a database, and a topic or queue, of its own."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial

import psutil
from aiokafka.admin import AIOKafkaAdminClient

from benchmarks.common import rabbit_queue, topic
from benchmarks.common.versions import rabbit_version
from benchmarks.peers.debezium import connect
from tests.helpers import eventually
from tests.services.postgres import Postgres
from tests.services.rabbit import Vhosts

from . import roles
from .children import PATIENCE, Child, started
from .grid import Transport
from .servers import Servers

_SLOTS = "from pg_replication_slots where database = current_database()"
_STREAMING = (
    f"select count(*) {_SLOTS} and active_pid in (select pid from pg_stat_replication where state <> 'startup')"
)


@contextmanager
def staged(servers: Servers, transport: Transport, loop: str) -> Iterator[Stage]:
    """Start the servers that the transport needs, and give it a place of its own on each. All of that blocks."""
    with ExitStack() as stack:
        database = servers.databases.create(migrated=True)
        stack.callback(servers.databases.drop, database)  # with its slots
        name, url, broker, node = roles.QUEUE, "", [], None
        match transport.source:
            case "memory":
                url = "memory://shop"
            case "sqlite":
                url = f"sqlite:///{servers.directory()}/shop.db"
            case "mysql":
                url, broker = f"{servers.mysql.facts.create().url}?ssl_mode=disabled", [servers.mysql.process.pid]
            case "redis" | "nats":
                server = servers.redis if transport.source == "redis" else servers.nats
                assert server.process is not None
                name, url, broker = secrets.token_hex(4), server.url, [server.process.pid]
            case "kafka":
                name, url = f"shop_{secrets.token_hex(4)}.public.orders", servers.kafka.facts.url + transport.options
                broker = list(servers.kafka.pids().values())
            case "quorum":
                vhosts = Vhosts(servers.rabbit.facts, "cell")
                vhost = vhosts.create()
                stack.callback(vhosts.drop, vhost)
                url, node = vhost.url, rabbit_queue.Node(vhost.url, str(vhost.home), vhost.vhost)
                broker = [pid for pid in servers.rabbit.pids() if psutil.Process(pid).name() == "beam.smp"]
        stage = Stage(servers, database, roles.Plan(transport=transport, dsn=database.dsn, name=name, url=url), loop)
        stage.pids["broker"] = broker
        if node:
            stage.node = node
        if transport.uses_postgres:
            stage.pids["Postgres"] = [servers.postgres.server.pid() or 0]
        if transport.relay == "debezium":
            stage.pids["relay"] = [servers.connect.pid]
        yield stage


class Stage:
    """`pids` has the processes of each participant, except the senders."""

    node: rabbit_queue.Node

    def __init__(self, servers: Servers, database: Postgres, plan: roles.Plan, loop: str) -> None:
        self.servers, self.plan, self.loop = servers, plan, loop
        self.pids: dict[str, list[int]] = {}
        self._database, self._transport = database, plan.transport

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Create the table and the topic. At the end, wait until no slot is read, and delete the topic."""
        async with AsyncExitStack() as stack:
            self.sql = await self._database.as_superuser().connect()
            stack.push_async_callback(self.sql.close)
            await self.sql.execute(f"begin; set local role {self._database.user}; {roles.CREATE}; commit")
            self.servers.facts["Postgres"] = self.sql.get_settings().server_version.split()[0]
            if self._transport.source == "kafka":
                node = self.servers.kafka
                await node.facts.create_topic(self.plan.name, partitions=self._transport.partitions)
                self._admin = AIOKafkaAdminClient(bootstrap_servers=node.facts.bootstrap)
                stack.push_async_callback(self._admin.close)
                await self._admin.start()
                stack.push_async_callback(self._admin.delete_topics, [self.plan.name])
                self.servers.facts["Kafka"] = topic.version()
            if self._transport.source == "quorum":
                self.servers.facts.update(await rabbit_version(self.node.url))
            stack.push_async_callback(self._until, f"select count(*) = 0 {_SLOTS} and active")
            yield

    @asynccontextmanager
    async def relay(self, *, as_debezium: bool = False) -> AsyncIterator[None]:
        """Run the transport's relay, if it has one."""
        async with AsyncExitStack() as stack:
            if self._transport.relay == "debezium":
                own = {"table.include.list": "public.orders", "snapshot.mode": "no_data"}
                options = connect.connector(self._database.as_superuser(), self.plan.name.partition(".")[0], own)
                options |= {"slot.name": "debezium", "publication.name": "debezium"}
                stack.enter_context(self.servers.connect.reading(options))
                self.servers.facts |= connect.versions()
            elif self._transport.relay:
                role = partial(roles.relay, self.plan, as_debezium=as_debezium)
                self.pids["relay"] = [child.pid for child in await stack.enter_async_context(started(self.loop, role))]
            if self._transport.relay in ("capture", "debezium"):
                await self._until(f"select ({_STREAMING}) = 1")
            yield

    async def ready(self, receivers: list[Child]) -> None:
        """Wait until each receiver reads its partition or the slot, or consumes the queue."""
        source, count = self._transport.source, len(receivers)
        if source == "kafka":

            async def shared_out() -> bool:
                return await _metric(receivers, "streamfw_source_partitions") == [1] * count

            await eventually(shared_out, PATIENCE)
        elif source == "reader":
            await self._until(f"select ({_STREAMING}) = 1")
        elif source == "quorum":
            async with rabbit_queue.channel(self.node) as channel:

                async def consumed() -> bool:
                    return (await channel.queue_declare(self.plan.name, passive=True)).consumer_count == count

                await eventually(consumed, PATIENCE)

    async def settled(self, receivers: list[Child], count: int) -> None:
        """Wait until the receivers have durably settled `count` messages. Call it when all were handled."""

        async def committed() -> bool:
            offsets = await self._admin.list_consumer_group_offsets("shipping")
            return bool(sum(at.offset for part, at in offsets.items() if part.topic == self.plan.name) >= count)

        async def acknowledged() -> bool:
            return sum(await _metric(receivers, "streamfw_messages_acknowledged_total")) >= count

        if self._transport.source == "quorum":
            await rabbit_queue.acknowledged(self.node)
        else:  # the others write to the server before they count
            await eventually(committed if self._transport.source == "kafka" else acknowledged, PATIENCE)

    async def _until(self, query: str, *arguments: object) -> None:
        await eventually(lambda: self.sql.fetchval(query, *arguments), PATIENCE, query)


async def _metric(receivers: list[Child], name: str) -> list[float]:
    return [metrics.get(name, 0) for metrics in await asyncio.gather(*(one.ask("metrics") for one in receivers))]
