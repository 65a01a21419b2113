"""Checks the Host header. A foreign page can point its own name at a local address (DNS rebinding)."""

from __future__ import annotations

import ipaddress
import re
from typing import Final

_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9.]+))(?::\d+)?")


def host_of(header: str) -> str:
    """Return the host of a Host header. Empty unless it may be an address or ``localhost``."""
    found = _HOST.fullmatch(header.lower())
    return "" if found is None else found[1] or found[2]


def is_address(host: str) -> bool:
    """Return whether no name server decides what a host means."""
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
