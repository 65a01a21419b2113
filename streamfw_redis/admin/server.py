"""Checks of the server: what streamfw cannot run on, and settings that lose messages."""

from __future__ import annotations

from contextlib import suppress

from streamfw.errors import BrokerRefused
from streamfw_redis.client import Client
from streamfw_redis.errors import IN_CLUSTER, TOO_OLD
from streamfw_redis.layout import text


async def require_usable(client: Client) -> None:
    """Raise `BrokerRefused` for an old server, and for a sentinel or a cluster that the URL does not call so."""
    facts = (await client.socket()).facts
    version = text(facts[b"version"])
    mode = text(facts[b"mode"])
    if int(version.partition(".")[0]) < 7:
        raise BrokerRefused(f"{client.server} has version {version}; {TOO_OLD}")
    if mode == "sentinel":
        raise BrokerRefused(f"{client.server} is a sentinel; write redis+sentinel://host:port/master_name")
    if mode != "standalone" and client.cluster is None:
        raise BrokerRefused(f"{client.server} runs in {mode} mode; {IN_CLUSTER}")


async def _settings(client: Client) -> dict[str, str]:
    """Hosted servers often forbid ``CONFIG``, or show only some settings. ``INFO`` has all but ``appendfsync``, and
    may be forbidden too."""
    names = "appendonly", "appendfsync", "maxmemory", "maxmemory-policy"
    shown: dict[str, str] = {}
    with suppress(BrokerRefused):
        pairs = await client.call("CONFIG", "GET", *names) or ()
        shown = dict(zip(map(text, pairs[::2]), map(text, pairs[1::2]), strict=True))
    if len(shown) == len(names):
        return shown
    with suppress(BrokerRefused):
        info = dict(line.partition(":")[::2] for line in text(await client.call("INFO")).splitlines())
        found = {"maxmemory": info.get("maxmemory", ""), "maxmemory-policy": info.get("maxmemory_policy", "")}
        return found | {"appendonly": "no" if info.get("aof_enabled") == "0" else ""} | shown
    return shown


async def data_warnings(client: Client) -> list[str]:
    """Return a sentence for each setting with which the server can lose accepted messages."""
    settings = await _settings(client)
    warnings = []
    if not settings:
        return ["this user may run neither CONFIG GET nor INFO, so appendonly and maxmemory-policy were not checked"]
    if settings.get("appendonly") == "no":
        warnings.append("appendonly is off: a crash of the server loses the messages since its last snapshot; set it")
    elif (sync := settings.get("appendfsync", "always")) != "always":
        lost = "about a second" if sync == "everysec" else "about 30 seconds"
        warnings.append(f"appendfsync is {sync}: a crash of the machine loses {lost} of messages; 'always' loses none")
    if (policy := settings.get("maxmemory-policy", "")).startswith("allkeys") and settings.get("maxmemory") != "0":
        warnings.append(f"maxmemory-policy is {policy}: a full server deletes whole streams; set it to noeviction")
    return warnings
