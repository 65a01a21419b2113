"""Defines the requests, and the versions of requests, that aiokafka lacks."""

from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.types import Schema


def define_request(name: str, *, api_key: int, version: int, request: Schema, response: Schema) -> type[Request]:
    """Return the class of a request. Its arguments are the fields of `request`, in their order.

    Sending it raises `NotImplementedError` or `IncompatibleBrokerVersion` if the server lacks this version. The schemas
    of a *flexible* version (KIP-482) have ``tagged_fields=()``.
    """

    class OwnResponse(Response):  # type: ignore[misc]  # aiokafka has no types
        API_KEY = api_key
        API_VERSION = version
        SCHEMA = response

    class OwnStruct(RequestStruct):  # type: ignore[misc]  # aiokafka has no types
        API_KEY = api_key
        API_VERSION = version
        RESPONSE_TYPE = OwnResponse
        SCHEMA = request

    class OwnRequest(Request[OwnStruct]):  # type: ignore[misc]  # aiokafka has no types
        API_KEY = api_key

        def __init__(self, *fields: object) -> None:
            self._fields = fields

        def build(self, request_struct_class: type[OwnStruct]) -> OwnStruct:
            return request_struct_class(*self._fields)

    OwnRequest.__name__ = name  # aiokafka's errors show it
    return OwnRequest
