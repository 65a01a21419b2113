"""How much of a cluster this user sees.

With access rules, the server shortens three answers without an error:

- ListGroups has only the groups that the user may describe, unless the user may describe the cluster.
- Metadata of all topics, and OffsetFetch of all topics, have only the topics that the user may describe.

Neither answer shows that it was shortened. The error code of DescribeAcls tells whether it may be.
"""

from __future__ import annotations

import logging
import math
import time
from typing import ClassVar, Final

from aiokafka.errors import ClusterAuthorizationFailedError, IncompatibleBrokerVersion, SecurityDisabled
from aiokafka.protocol.admin import DescribeAclsRequest_v1

from streamfw.errors import BrokerRefused
from streamfw_kafka.protocol.nodes import Nodes
from streamfw_kafka.protocol.requests import Request

log = logging.getLogger("streamfw.kafka")

SEE_GROUPS: Final = "grant Describe on the cluster and on all groups"
_KEPT: Final = 60.0  # seconds that the answer stays valid; the server logs each refusal
_ANY = 1
_LITERAL = 3
_CLUSTER = 4


class _RulesRequest(Request[DescribeAclsRequest_v1]):  # type: ignore[misc, unused-ignore]
    """Asks for the rules of a user who has none."""

    API_KEY: ClassVar[int] = 29

    def build(self, request_struct_class: type[DescribeAclsRequest_v1]) -> DescribeAclsRequest_v1:
        return request_struct_class(_CLUSTER, "kafka-cluster", _LITERAL, "User:streamfw-probe", None, _ANY, _ANY)


class Access:
    """Tells which answers are complete. Its questions raise `BrokerError`."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._code = 0
        self._until = -math.inf
        self._warned: set[str] = set()

    async def is_open(self) -> bool:
        """Return whether the cluster is known to have no access rules, so that every answer is complete."""
        return bool(await self._answer() == SecurityDisabled.errno)

    async def lists_all_groups(self) -> bool:
        """Return whether ListGroups is known to be complete."""
        return await self._answer() in (0, SecurityDisabled.errno)

    def warn(self, text: str) -> None:
        """Log a consequence of missing rights once, because a dashboard repeats its questions."""
        if text not in self._warned:
            self._warned.add(text)
            log.warning("Kafka: %s", text)

    async def _answer(self) -> int:
        if time.monotonic() >= self._until:
            try:
                self._code = (await self._nodes.ask(_RulesRequest(), "asking for this user's rights")).error_code
            except BrokerRefused as error:
                if not isinstance(error.__cause__, IncompatibleBrokerVersion | NotImplementedError):
                    raise
                self._code = ClusterAuthorizationFailedError.errno  # a managed server may have rules of its own
            self._until = time.monotonic() + _KEPT
        return self._code
