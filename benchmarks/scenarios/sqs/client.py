"""A minimal signing client of SQS. An SDK would need more CPU than either server, and hide their difference."""

import asyncio
import hmac
import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from hashlib import sha256

import msgspec

from tests.features.sqs.kit import KEY, SECRET

_SIGNED = "content-type;host;x-amz-date;x-amz-target"
_LENGTH = re.compile(rb"content-length: *(\d+)", re.IGNORECASE)


class Received(msgspec.Struct, rename="pascal"):
    message_id: str
    receipt_handle: str


class Answer(msgspec.Struct, rename="pascal"):
    queue_url: str = ""
    messages: list[Received] = []
    failed: list[object] | None = None


class Client:
    """One connection, for at most 15 minutes."""

    def __init__(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._date = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        self._headers = f"content-type:application/x-amz-json-1.0\nhost:127.0.0.1:{port}\nx-amz-date:{self._date}\n"
        self._scope, self._key = f"{self._date[:8]}/us-east-1/sqs/aws4_request", f"AWS4{SECRET}".encode()
        for part in self._scope.split("/"):
            self._key = hmac.digest(self._key, part.encode(), "sha256")

    async def call(self, operation: str, **request: object) -> Answer:
        """Raises if the request or one of its entries fails."""
        body, headers = msgspec.json.encode(request), f"{self._headers}x-amz-target:AmazonSQS.{operation}\n"
        digest = sha256(f"POST\n/\n\n{headers}\n{_SIGNED}\n{sha256(body).hexdigest()}".encode()).hexdigest()
        signed = hmac.digest(self._key, f"AWS4-HMAC-SHA256\n{self._date}\n{self._scope}\n{digest}".encode(), "sha256")
        head = (
            f"POST / HTTP/1.1\n{headers}content-length:{len(body)}\nauthorization:AWS4-HMAC-SHA256 "
            f"Credential={KEY}/{self._scope}, SignedHeaders={_SIGNED}, Signature={signed.hex()}\n\n"
        )
        self._writer.write(head.replace("\n", "\r\n").encode() + body)
        status = await self._reader.readuntil(b"\r\n\r\n")
        data = await self._reader.readexactly(int(_LENGTH.findall(status)[0]))
        if not status.startswith(b"HTTP/1.1 200") or (answer := msgspec.json.decode(data or b"{}", type=Answer)).failed:
            raise RuntimeError(f"{operation}: {data!r}")
        return answer


@asynccontextmanager
async def connected(port: int) -> AsyncIterator[Client]:
    """Connect to a server on this machine."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        yield Client(port, reader, writer)
    finally:
        writer.close()
