"""A service whose handlers switch their connection to a tenant. A visit without statements belongs to nobody."""

import os

import msgspec

from streamfw import Drop, SharedCommit

OPTIONS = {"transactional": True, "workers": 1, "attempts": 1}
if os.environ.get("SHARED"):
    OPTIONS["commit"] = SharedCommit(10, within=60)


class Visit(msgspec.Struct):
    number: int
    switch: list[str] = []
    is_dropped: bool = False

    def statements(self) -> list[str]:
        return [*self.switch, f"insert into visit values ({self.number}, {os.environ['WHO']})"]

    def end(self) -> None:
        if self.is_dropped:
            raise Drop("the visitor has left")
