"""The options of redis-py's own client, in a URL that is shared with it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import unquote

# Options of redis-py's own client, in a URL that is shared with it. They concern its pool, parser and retries. Its
# further options of TLS are refused as unknown, because a connection without them might be less safe than the URL asks
# for.
_IGNORED_OPTIONS: Final = (
    *("socket_read_size", "retry_on_timeout", "retry_on_error", "max_connections", "timeout"),
    *("decode_responses", "encoding", "encoding_errors", "protocol", "legacy_responses"),
    *("client_name", "lib_name", "lib_version"),
)
_REDIS_PY_OPTION: Final = re.compile(
    rf"({'|'.join(_IGNORED_OPTIONS)}|socket_keepalive|health_check_interval)=([\w.:,%-]*)"
)
_FALSE_WORDS: Final = ("0", "f", "false", "n", "no", "off")


def _split_ignored_options(options: Iterable[str]) -> tuple[list[str], list[str]]:
    """Return the parts of a query that streamfw reads, and the names of those that it ignores. As in redis-py, the
    first value of an option counts."""
    kept = list[str]()
    ignored = list[str]()
    seen = set[str]()
    for option in options:
        match = _REDIS_PY_OPTION.fullmatch(option)
        if match is None:
            kept.append(option)
            continue
        name = match[1]
        value = unquote(match[2]).lower()
        if name in seen or not value:
            continue
        seen.add(name)
        if name == "socket_keepalive":
            kept.append(f"{name}={'false' if value in _FALSE_WORDS else 'true'}")
        elif name == "health_check_interval" and re.fullmatch(r"[0-9]{1,9}(\.[0-9]+)?", value):
            kept.append(f"{name}={float(value)}")
        else:
            ignored.append(name)
    return kept, ignored


def _ignored_warning(names: Iterable[str]) -> str:
    """Return the warning about these ignored options of redis-py."""
    labels = [f"{name} (it needs a number of seconds)" if name not in _IGNORED_OPTIONS else name for name in names]
    return f"these options of redis-py in the URL have no effect on streamfw: {', '.join(labels)}"
