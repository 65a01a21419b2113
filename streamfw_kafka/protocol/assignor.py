"""Divides the partitions of a group among its members."""

from __future__ import annotations

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from aiokafka.coordinator.assignors.sticky.sticky_assignor import StickyPartitionAssignor
from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment, ConsumerProtocolMemberMetadata


class RetryAwareAssignor(StickyPartitionAssignor):  # type: ignore[misc, unused-ignore]
    """Balances retry topics apart from the others. Otherwise a member may get only partitions that are mostly idle."""

    retry_name: str | None = None

    @classmethod
    def assign(cls, cluster: Any, members: Mapping[str, Any]) -> dict[str, Any]:
        topics = {topic for member in members.values() for topic in member.subscription}
        retries = {topic for topic in topics if topic == cls.retry_name or topic.endswith(".retry")}
        found: dict[str, list[Any]] = {name: [] for name in members}
        for some in filter(None, (topics - retries, retries)):
            readers = {
                name: ConsumerProtocolMemberMetadata(member.version, wanted, member.user_data)
                for name, member in members.items()
                if (wanted := [topic for topic in member.subscription if topic in some])
            }
            view: Any = SimpleNamespace(topics=some.copy, partitions_for_topic=cluster.partitions_for_topic)
            for name, given in super().assign(view, readers).items():
                found[name] += given.assignment
        return {
            name: ConsumerProtocolMemberAssignment(cls.version, sorted(given), b"") for name, given in found.items()
        }
