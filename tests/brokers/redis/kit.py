"""Tools for the tests of Redis."""

from streamfw.testing.conformance import ConformanceKit
from streamfw_redis import RedisBroker
from tests.helpers import PATIENCE


def broker_of(server, **options):
    return RedisBroker(server.url, **{"poll": 0.05, "lease": 600, "command_timeout": PATIENCE, **options})


def member(server, group="default", settings=None, name="orders", **options):
    """A connection with one source, as in the conformance suite."""
    kit = ConformanceKit()
    kit.patience = PATIENCE
    return kit.member(broker_of(server, **settings or {}), name, group, **options)


def expire(client, group="default", name="orders"):
    """Let the leases of all claimed entries end, as if their process had died long ago."""
    for one in client.xpending_range(name, group, "-", "+", 10_000):
        if one["consumer"] != b"released":
            client.xclaim(name, group, one["consumer"], 0, [one["message_id"]], time=1, justid=True)


def calls(client):
    """Count the commands that the server has run, also those in scripts."""
    return {name.removeprefix("cmdstat_"): one["calls"] for name, one in client.info("commandstats").items()}
