"""A proxy with the published rules of providers."""

import asyncio
from contextlib import asynccontextmanager, suppress

import hiredis


class Provider:
    """Refuses requests of more than 3,999 arguments, as ElastiCache Serverless does. `refused`: their commands."""

    def __init__(self, server):
        self.server = server
        self.url = ""
        self.refused = []
        self.tasks = []

    async def serve(self, requests, to_client):
        self.tasks.append(asyncio.current_task())
        try:
            answers, to_server = await asyncio.open_connection("127.0.0.1", self.server.port)
            parser = hiredis.Reader()
            await asyncio.gather(
                _copy(requests, to_server, lambda data: self._checked(parser, data)), _copy(answers, to_client, bytes)
            )
        finally:
            to_client.close()

    def _checked(self, parser, data):
        parser.feed(data)
        passed = []
        while request := parser.gets():
            if len(request) > 3999:
                self.refused.append(request[0])
                request = ["EVAL", "return redis.error_reply('ERR too many arguments')", 0]  # keeps answers in order
            passed.append(hiredis.pack_command(tuple(request)))
        return b"".join(passed)


async def _copy(reader, writer, change):
    with suppress(OSError):
        while data := await reader.read(1 << 20):
            writer.write(change(data))
    writer.close()


@asynccontextmanager
async def provider_of(server):
    provider = Provider(server)
    async with await asyncio.start_server(provider.serve, "127.0.0.1", 0) as listener:
        provider.url = server.url_at(listener.sockets[0].getsockname()[1])
        yield provider
        await asyncio.gather(*provider.tasks)
