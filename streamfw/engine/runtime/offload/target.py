"""Description of a handler for a child process."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from streamfw.codec import Codec


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """A function to run. If `body` names the parameter for the body, the child decodes it. `position` is the
    parameter's index, or None for a keyword. Each child calls `prepare` when it starts."""

    where: str
    module: str
    name: str
    codec: Codec | None = None
    body: str | None = None
    position: int | None = None
    jobs_per_process: int | None = None
    prepare: Callable[[], None] | None = None
