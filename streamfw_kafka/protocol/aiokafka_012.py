"""The request classes for aiokafka 0.12. `requests.py` takes them from here if that version is installed. aiokafka 0.12
has a class for each version of a request and chooses none, so `Request` chooses here, as later releases do.

Only versions with the same fields are offered. Kafka 2.4 and 4 both have one of each. Delete this module when 0.12 is
no longer supported.

A *struct* is aiokafka's class for one version of a request. ``admin.CreateTopicsRequest`` and the like are lists of
them by version, so the slice ``[1:4]`` selects the versions 1 to 3.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Final

from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import IncompatibleBrokerVersion
from aiokafka.protocol import admin, commit, coordination, fetch, group, metadata, offset, produce, transaction
from aiokafka.protocol.api import Request as RequestStruct  # noqa: F401 - for `requests`

_OLDEST_SERVER: Final = (2, 4, 0)
_PRODUCE_API_KEY: Final = 0


class Request:
    """A request without a version. ``Request[Struct, ..]`` is a subclass with these versions, the oldest first."""

    structs: ClassVar[Sequence[Any]] = ()

    def __class_getitem__(cls, structs: Any) -> type[Request]:
        structs = structs if isinstance(structs, tuple | list) else (structs,)
        return type(cls.__name__, (cls,), {"structs": structs, "API_KEY": structs[0].API_KEY})

    def __init__(self, *fields: object) -> None:
        self._fields = fields

    def build(self, struct: Any) -> Any:
        """Return the request in one version."""
        return struct(*self._fields)

    def prepare(self, versions: Mapping[int, tuple[int, int]]) -> Any:
        """Return the request in the newest version that a node has. Raises what aiokafka 0.13 does.

        `versions` has the node's oldest and newest version for each API key.
        """
        name = type(self).__name__
        key = self.structs[0].API_KEY
        if key not in versions:
            raise IncompatibleBrokerVersion(f"the server has no {name}")
        oldest, newest = versions[key]
        for struct in reversed(self.structs):
            if oldest <= struct.API_VERSION <= newest:
                return self.build(struct)
        raise NotImplementedError(f"aiokafka has none of the versions {oldest} to {newest} of {name}")


def _request_class(
    structs: Sequence[Any], before: Sequence[object] = (), after: Sequence[object] = ()
) -> type[Request]:
    """Return a request class for these versions. Its fields are `before`, the constructor's arguments, and `after`."""

    def build(self: Request, struct: Any) -> Any:
        return struct(*before, *self._fields, *after)

    name = structs[0].__name__.partition("_")[0]  # without a suffix such as "_v1"
    return type(name, (Request.__class_getitem__(structs),), {"build": build})


CreateTopicsRequest = _request_class(admin.CreateTopicsRequest[1:4])
DeleteGroupsRequest = _request_class(admin.DeleteGroupsRequest[:2])
DeleteRecordsRequest = _request_class(admin.DeleteRecordsRequest[:2])
DescribeConfigsRequest = _request_class(admin.DescribeConfigsRequest[1:3], after=[False])  # no synonyms
DescribeGroupsRequest = _request_class(admin.DescribeGroupsRequest[:3])
FetchRequest = _request_class([fetch.FetchRequest_v4], before=[-1])  # not from a replica
FindCoordinatorRequest = _request_class([coordination.FindCoordinatorRequest_v1])
InitProducerIdRequest = _request_class([transaction.InitProducerIdRequest_v0])
LeaveGroupRequest = _request_class(group.LeaveGroupRequest[:2])
ListGroupsRequest = _request_class(admin.ListGroupsRequest[:2])
OffsetCommitRequest = _request_class(commit.OffsetCommitRequest[2:4])
OffsetFetchRequest = _request_class(commit.OffsetFetchRequest[2:4])
OffsetRequest = _request_class(offset.OffsetRequest[2:4])
SaslAuthenticateRequest = _request_class(admin.SaslAuthenticateRequest[:2])
SaslHandShakeRequest = _request_class(admin.SaslHandShakeRequest[:2])


class MetadataRequest(Request[metadata.MetadataRequest[4:6]]):  # type: ignore[misc]  # the base is computed
    def __init__(self, topics: Sequence[str] | None, allow_auto_topic_creation: bool = True) -> None:
        super().__init__(topics, allow_auto_topic_creation)


class ProduceRequest(Request[produce.ProduceRequest[3:8]]):  # type: ignore[misc]  # the base is computed
    def __init__(self, transactional_id: str | None, required_acks: int, timeout: int, topics: object) -> None:
        super().__init__(transactional_id, required_acks, timeout)
        self._topics = topics  # `link.py` splits a large request by this attribute

    def build(self, struct: Any) -> Any:
        return struct(*self._fields, self._topics)


class Connection(AIOKafkaConnection):  # type: ignore[misc]  # aiokafka has no types
    """A connection that queries its node for the versions, and also sends a `Request`."""

    def __init__(self, *arguments: object, **options: object) -> None:
        super().__init__(*arguments, version_hint=_OLDEST_SERVER, **options)

    @property
    def _versions(self) -> Mapping[int, tuple[int, int]]:
        versions: Mapping[int, tuple[int, int]] = self._version_info._versions
        return versions

    def send(self, request: object, expect_response: bool = True) -> Any:
        struct = request.prepare(self._versions) if isinstance(request, Request) else request
        return super().send(struct, expect_response)


def adapt(client: Any) -> None:
    """Tell the client which versions it may use, and let its produce requests be split like ours."""
    send = client.send

    def send_adapted(node: int, request: Any, **options: object) -> object:
        if request.API_KEY == _PRODUCE_API_KEY:
            request = ProduceRequest(request.transactional_id, request.required_acks, request.timeout, request.topics)
        return send(node, request, **options)

    client._api_version = _OLDEST_SERVER
    client.send = send_adapted


def protocols_of(join: Any) -> list[tuple[str, bytes]]:
    """Return the list of assignors that a JoinGroup request offers. Changes to the list change the request."""
    protocols = list(join.group_protocols)
    join.group_protocols = protocols
    return protocols
