"""Checks the server at the start: refuses one that streamfw cannot use, and warns of settings that can
lose messages.
"""

from __future__ import annotations

from contextlib import suppress

from streamfw.errors import BrokerRefused
from streamfw_redis.client import RedisClient
from streamfw_redis.errors import CLUSTER_ADVICE, UPGRADE_ADVICE
from streamfw_redis.layout import to_text


async def require_usable(client: RedisClient) -> None:
    """Raise `BrokerRefused` for a server before 7.0, and for a sentinel or a cluster whose URL has the scheme of a
    single server.
    """
    hello = (await client.socket()).hello
    version = to_text(hello[b"version"])
    mode = to_text(hello[b"mode"])
    if int(version.partition(".")[0]) < 7:
        raise BrokerRefused(f"{client.server} has version {version}; {UPGRADE_ADVICE}")
    if mode == "sentinel":
        raise BrokerRefused(f"{client.server} is a sentinel; write redis+sentinel://host:port/master_name")
    if mode != "standalone" and client.cluster is None:
        raise BrokerRefused(f"{client.server} runs in {mode} mode; {CLUSTER_ADVICE}")


async def _read_settings(client: RedisClient) -> dict[str, str]:
    """Return the server's settings for persistence and eviction, as far as it shows them.

    Hosted servers often forbid ``CONFIG``, or show only some settings. ``INFO`` has all but ``appendfsync``, and may be
    forbidden too.
    """
    names = "appendonly", "appendfsync", "maxmemory", "maxmemory-policy"
    from_config: dict[str, str] = {}
    with suppress(BrokerRefused):
        pairs = await client.call("CONFIG", "GET", *names) or ()
        from_config = dict(zip(map(to_text, pairs[::2]), map(to_text, pairs[1::2]), strict=True))
    if len(from_config) == len(names):
        return from_config
    with suppress(BrokerRefused):
        # Lines of "name:value".
        info = dict(line.partition(":")[::2] for line in to_text(await client.call("INFO")).splitlines())
        from_info = {"maxmemory": info.get("maxmemory", ""), "maxmemory-policy": info.get("maxmemory_policy", "")}
        return from_info | {"appendonly": "no" if info.get("aof_enabled") == "0" else ""} | from_config
    return from_config


async def data_warnings(client: RedisClient) -> list[str]:
    """Return a sentence for each setting with which the server can lose accepted messages."""
    settings = await _read_settings(client)
    warnings = []
    if not settings:
        return ["this user may run neither CONFIG GET nor INFO, so appendonly and maxmemory-policy were not checked"]
    if settings.get("appendonly") == "no":
        warnings.append("appendonly is off: a crash of the server loses the messages since its last snapshot; set it")
    elif (sync := settings.get("appendfsync", "always")) != "always":
        loss = "about a second" if sync == "everysec" else "about 30 seconds"
        warnings.append(f"appendfsync is {sync}: a crash of the machine loses {loss} of messages; 'always' loses none")
    # Maxmemory 0: no limit, so nothing is evicted.
    if (policy := settings.get("maxmemory-policy", "")).startswith("allkeys") and settings.get("maxmemory") != "0":
        warnings.append(f"maxmemory-policy is {policy}: a full server deletes whole streams; set it to noeviction")
    return warnings
