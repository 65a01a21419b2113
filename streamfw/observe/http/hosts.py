"""Checks the Host header of a request, against DNS rebinding: a foreign web page can point its own name at a local
address.
"""

from __future__ import annotations

import ipaddress
import re
from typing import Final

_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9.]+))(?::\d+)?")


def host_of(header: str) -> str:
    """Return the host of a Host header. Empty unless it may be an address or ``localhost``."""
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
