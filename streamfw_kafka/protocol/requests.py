"""The requests that streamfw sends. Each finds the newest version that both aiokafka and its node know.

aiokafka has such requests from 0.13 on. `aiokafka_012` supplies them before that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aiokafka.protocol import api

__all__ = [
    "Connection",
    "CreateTopicsRequest",
    "DeleteGroupsRequest",
    "DeleteRecordsRequest",
    "DescribeConfigsRequest",
    "DescribeGroupsRequest",
    "FetchRequest",
    "FindCoordinatorRequest",
    "InitProducerIdRequest",
    "LeaveGroupRequest",
    "ListGroupsRequest",
    "MetadataRequest",
    "OffsetCommitRequest",
    "OffsetFetchRequest",
    "OffsetRequest",
    "ProduceRequest",
    "Request",
    "RequestStruct",
    "SaslAuthenticateRequest",
    "SaslHandShakeRequest",
    "adapt",
    "protocols_of",
]

if TYPE_CHECKING or hasattr(api, "RequestStruct"):
    from aiokafka.conn import AIOKafkaConnection as Connection
    from aiokafka.protocol.admin import (
        CreateTopicsRequest,
        DeleteGroupsRequest,
        DeleteRecordsRequest,
        DescribeConfigsRequest,
        DescribeGroupsRequest,
        ListGroupsRequest,
        SaslAuthenticateRequest,
        SaslHandShakeRequest,
    )
    from aiokafka.protocol.api import Request, RequestStruct
    from aiokafka.protocol.commit import OffsetCommitRequest, OffsetFetchRequest
    from aiokafka.protocol.coordination import FindCoordinatorRequest
    from aiokafka.protocol.fetch import FetchRequest
    from aiokafka.protocol.group import LeaveGroupRequest
    from aiokafka.protocol.metadata import MetadataRequest
    from aiokafka.protocol.offset import OffsetRequest
    from aiokafka.protocol.produce import ProduceRequest
    from aiokafka.protocol.transaction import InitProducerIdRequest

    def adapt(client: Any) -> None:
        """Do nothing. Only a client of aiokafka 0.12 has to be prepared for our connections."""

    def protocols_of(join: Any) -> list[tuple[str, bytes]]:
        """Return the list of assignors that a JoinGroup request offers. Changes to the list change the request."""
        protocols = list(join._group_protocols)
        join._group_protocols = protocols
        return protocols

else:
    from .aiokafka_012 import *  # noqa: F403 - the same names, for aiokafka 0.12
