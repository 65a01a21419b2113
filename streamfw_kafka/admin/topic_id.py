"""The id of a topic, which changes when it is created again. Metadata has it from version 10 on (Kafka 2.8, KIP-516),
and aiokafka stops at version 5."""

from __future__ import annotations

from zlib import crc32

from aiokafka.errors import IncompatibleBrokerVersion
from aiokafka.protocol.api import Response
from aiokafka.protocol.types import (
    Boolean,
    CompactArray,
    CompactString,
    Int16,
    Int32,
    Int64,
    Schema,
    TaggedFields,
    UnsignedVarInt32,
)

from streamfw.errors import BrokerError
from streamfw_kafka.errors import response_error
from streamfw_kafka.protocol.nodes import Nodes
from streamfw_kafka.protocol.requests import Request, RequestStruct

from .cluster import Cluster

_TEXT = CompactString("utf-8")
_ID = (("high", Int64), ("low", Int64))
_TAGS = ("tags", TaggedFields)


class _Answer(Response):  # type: ignore[misc]
    """Decoded up to the id of the first topic."""

    API_KEY = 3
    API_VERSION = 10
    SCHEMA = Schema(
        ("throttle_time_ms", Int32),
        ("brokers", CompactArray(("node_id", Int32), ("host", _TEXT), ("port", Int32), ("rack", _TEXT), _TAGS)),
        ("cluster_id", _TEXT),
        ("controller_id", Int32),
        ("topics", UnsignedVarInt32),
        ("error_code", Int16),
        ("name", _TEXT),
        *_ID,
    )


class _Question(RequestStruct):  # type: ignore[misc]
    API_KEY = 3
    API_VERSION = 10
    RESPONSE_TYPE = _Answer
    FLEXIBLE_VERSION = True
    SCHEMA = Schema(
        ("topics", CompactArray(*_ID, ("name", _TEXT), _TAGS)),
        ("allow_auto_topic_creation", Boolean),
        ("include_cluster_authorized_operations", Boolean),
        ("include_topic_authorized_operations", Boolean),
        _TAGS,
    )


class _Metadata(Request[_Question]):  # type: ignore[misc]
    API_KEY = 3

    def __init__(self, topic: str) -> None:
        self._topic = topic

    def build(self, request_struct_class: type[_Question]) -> _Question:
        return request_struct_class([(0, 0, self._topic, {})], False, False, False, {})


NO_ID = "0:0"


async def topic_id(cluster: Cluster, topic: str) -> str:
    """Return the id, or `NO_ID` on an older server. Raises `BrokerError`."""
    return await cluster.patiently("asking for a topic's id", lambda: _ask(cluster.nodes, topic))


async def full_id(cluster: Cluster, topic: str) -> str:
    """Return the ids of the cluster and the topic, or nothing if the server does not tell them now.

    A mirror can have its original's cluster id, as from a copied configuration. So the brokers' addresses count too.
    """
    try:
        answer = await cluster.nodes.ask(_Metadata(topic), f"asking for the id of topic {topic!r}")
    except (NotImplementedError, BrokerError):
        return ""
    if answer.error_code or not (answer.high or answer.low):
        return ""
    addresses = sorted(f"{host}:{port}" for _, host, port, *_ in answer.brokers)
    identity = f"{answer.cluster_id} {addresses}"
    return f"{crc32(identity.encode()):x}/{answer.low:x}"


def is_recreated(before: str, now: str) -> bool:
    """Compare two results of `full_id`. A copy of the topic in another cluster is no new topic."""
    return before != now and before.partition("/")[0] == now.partition("/")[0]


async def _ask(nodes: Nodes, topic: str) -> str:
    try:
        answer = await nodes.ask(_Metadata(topic), f"asking for the id of topic {topic!r}")
    except NotImplementedError:  # aiokafka found no common version
        return NO_ID
    except BrokerError as error:
        if isinstance(error.__cause__, IncompatibleBrokerVersion):
            return NO_ID
        raise
    if answer.error_code:
        raise response_error(answer.error_code)
    return f"{answer.high}:{answer.low}"
