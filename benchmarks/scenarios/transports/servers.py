"""The servers of a run. Each starts when a transport first needs it, and stays up, so that Java stays warm."""

import os
import tempfile
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path

from benchmarks.common.versions import mysql_version
from benchmarks.peers.debezium import connect
from tests.services import kafka, mysql, nats, postgres, rabbit, redis
from tests.services.postgres import Databases

SETTINGS = {"max_connections": "200"}


class Servers(ExitStack):
    """Stops at its exit what it has started. `facts` gets the versions. `warm` names the programs that had traffic."""

    def __init__(self, facts: dict[str, str]) -> None:
        super().__init__()
        self.facts, self.warm = facts, set[str]()
        self._home = postgres.run_directory(f"bench-{os.getpid()}")

    @cached_property
    def postgres(self) -> postgres.OwnPostgres:
        return self.enter_context(postgres.own(postgres.NEWEST, self._home, fsync=True, settings=SETTINGS))

    @cached_property
    def databases(self) -> Databases:
        return self.enter_context(Databases(self.postgres.facts.over_tcp(), "cell"))

    @cached_property
    def kafka(self) -> kafka.OwnKafka:
        return self.enter_context(kafka.own(kafka.ONE, self._home))

    @cached_property
    def rabbit(self) -> rabbit.OwnRabbit:
        return self.enter_context(rabbit.own(self._home))

    @cached_property
    def mysql(self) -> mysql.OwnMySql:
        server = self.enter_context(mysql.own(self._home, "--innodb-flush-log-at-trx-commit=1"))
        self.facts.update(mysql_version(server.facts))
        return server

    @cached_property
    def redis(self) -> redis.Redis:
        return self.enter_context(redis.own(self._home, **redis.DURABLE))

    @cached_property
    def nats(self) -> nats.Nats:
        server = self.enter_context(nats.own(self._home))
        self.facts["NATS"] = server.version().removeprefix("NATS ")
        return server

    @cached_property
    def connect(self) -> connect.Worker:
        return self.enter_context(connect.worker(self.kafka.facts.url, self.directory()))

    def directory(self) -> Path:
        """Return a new directory, which is removed at the exit."""
        return Path(self.enter_context(tempfile.TemporaryDirectory()))
