"""Checks the Host header of an HTTP request, as a defence against DNS rebinding.

In that attack, a foreign web page points its own domain at a local address, and then reads the local server through the
user's browser. Its requests have that domain as their Host. So the servers trust only an IP address or ``localhost``.
"""

from __future__ import annotations

import ipaddress
import re
from typing import Final

# Group 1 is an IPv6 address in brackets, and group 2 is a name or an IPv4 address. A port may follow.
_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9.]+))(?::\d+)?")


def host_of(header: str) -> str:
    """Return the host of a Host header, without the port. Return an empty string if it has unexpected characters."""
    match = _HOST.fullmatch(header.lower())
    return "" if match is None else match[1] or match[2]


def is_address(host: str) -> bool:
    """Return whether a host is an IP address or ``localhost``. No name server decides what such a host means."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return True


def is_loopback(host: str) -> bool:
    """Return whether a name or an address means this machine."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback
