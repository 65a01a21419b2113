"""Addresses of brokers: URLs in one spelling, without credentials and options, so that apps can compare them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

__all__ = ["address", "address_of_url", "partial_addresses_of", "same_broker"]

_LOOPBACK: Final = frozenset({"127.0.0.1", "::1"})


def address(scheme: str, servers: Iterable[tuple[str, int | str]], place: str = "") -> str:
    """Return the address of these hosts and ports. `place`: a database or a virtual host, quoted as in a URL."""
    normalized = sorted(
        {f"{_normalize_host(host)}:{port}" if port else _normalize_host(host) for host, port in servers}
    )
    return f"{scheme}://{','.join(normalized)}{'/' if place else ''}{place}"


def _normalize_host(host: str) -> str:
    host = host.strip("[]").rstrip(".").lower()
    return "localhost" if host in _LOOPBACK else f"[{host}]" if ":" in host else host


def address_of_url(url: str) -> str:
    """Return the address of a URL of any scheme."""
    scheme, _, remainder = url.partition("://")
    if "@" in remainder.partition("?")[2]:  # a secret could be on either side of it
        return f"{scheme}://"
    servers, _, path = remainder.partition("?")[0].rpartition("@")[2].partition("/")
    parts = [(server, *server.rpartition(":")) for server in servers.split(",")]
    pairs = [(host, port) if colon and port.isdigit() else (whole, "") for whole, host, colon, port in parts]
    return address(scheme, pairs, path)


def same_broker(first: str, second: str) -> bool:
    """Return whether two addresses name one broker. One common server is enough, because it is in one cluster."""
    return first == second or not _server_keys(first).isdisjoint(_server_keys(second))


def partial_addresses_of(full_address: str) -> list[str]:
    """Return the addresses that have only one of this address's servers, and those that have all but one.

    The list is empty for an address with one server.
    """
    scheme, _, remainder = full_address.partition("://")
    joined, slash, path = remainder.partition("/")
    servers = joined.split(",")
    if len(servers) == 1:
        return []
    lists = [*servers, *(",".join(servers[:index] + servers[index + 1 :]) for index in range(len(servers)))]
    return [f"{scheme}://{server_list}{slash}{path}" for server_list in dict.fromkeys(lists)]


def _server_keys(full_address: str) -> set[tuple[str, str, str]]:
    """Return the scheme, server and path for each server of an address."""
    scheme, _, remainder = full_address.partition("://")
    servers, _, path = remainder.partition("/")
    return {(scheme, server, path) for server in servers.split(",")}
