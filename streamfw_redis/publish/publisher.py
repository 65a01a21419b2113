"""Publishes the messages of all concurrent callers with one script."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache, partial
from itertools import chain
from typing import Final, TypeAlias

from streamfw.brokerkit.combining import Combined
from streamfw.errors import (
    Blocked,
    BrokerClosed,
    BrokerError,
    OutcomeUnknown,
    PublishError,
    Rejected,
    TooLarge,
    Unavailable,
    Unroutable,
)
from streamfw.message import Outgoing
from streamfw_redis.bounds import MOST_ARGUMENTS
from streamfw_redis.client import Client, Script
from streamfw_redis.errors import Cut, Forbidden, Full, NotWriting, Oversized, answered
from streamfw_redis.layout import LATER, name_mistake, packed, raw, text

_Arguments: TypeAlias = tuple[bytes, ...]
_MOST = MOST_ARGUMENTS // 9  # messages of one script, each with seven arguments and up to two keys
_MOST_BYTES = 8 * 1024 * 1024  # of one script, because the server does nothing else meanwhile
_HEADROOM = 16 * 1024 * 1024  # bytes that handlers may add to a full server, or a tenth of its memory if that is more

# Two keys per name: its stream and its delayed entries. Seven arguments per message. A message's key has a byte before
# it, because it may be empty. Returns the places of the failed messages, each with the server's error, or with '' if
# nobody reads its name. A node of a cluster does not know whether a channel has subscribers on other nodes.
_LUA: Final = r"""
local failures, channel, read, listed, streams = {}, {}, {}, {}, {}
for i = 1, #KEYS - 4, 2 do streams[name_of(KEYS[i])], LATER[KEYS[i]] = KEYS[i], KEYS[i + 1] end
for i = 1, #ARGV, 7 do
  local name, pause, kept, id, key, headers, body = unpack(ARGV, i, i + 6)
  local stream = streams[name]
  if channel[name] == nil then channel[name] = call('SISMEMBER', CHANNELS, stream) == 1 end
  local answer
  if channel[name] and pause ~= '0' then
    answer = {err = 'NODELAY'}
  elseif channel[name] then
    local lengths = struct.pack('>I4I4I4', #id, #key, #headers)
    answer = pcall('PUBLISH', name, '\255streamfw\1' .. lengths .. id .. key .. headers .. body)
    if answer == 0 and kept == '0' and PREFIX == '' then answer = {err = ''} end
  else
    if kept == '0' and read[name] == nil then read[name] = #groups_of(stream) > 0 end
    local fields = {'body', body, 'id', id}
    if key ~= '' then fields[5], fields[6] = 'key', key:sub(2) end
    if headers ~= '' then table.insert(fields, 'streamfw-headers'); table.insert(fields, headers) end
    if pause ~= '0' then table.insert(fields, 'streamfw-time'); table.insert(fields, string.format('%d', now)) end
    answer = (kept == '1' or read[name]) and add(stream, fields, tonumber(pause)) or {err = ''}
    if kept == '1' and not listed[name] and not failed(answer) then listed[name] = call('SADD', NAMES, stream) end
  end
  if failed(answer) then table.insert(failures, {(i - 1) / 7, answer.err}) end
end
return failures
"""
_PUBLISH: Final = Script(_LUA, flags="")
_PUBLISH_TO_DRAIN: Final = Script(_LUA)


@lru_cache(maxsize=1024)
def _key_of(name: str) -> bytes:
    if mistake := name_mistake(name):
        raise ValueError(mistake)
    return raw(name)


def _error(kind: type[PublishError], why: object, message: Outgoing) -> PublishError:
    error = kind(str(why), name=message.name, message_id=message.message_id)
    error.__cause__ = why if isinstance(why, BrokerError) else None
    return error


class Publisher:
    """`publish` returns one answer per message; see `Connection.publish`."""

    def __init__(self, client: Client, max_body: int) -> None:
        self._client = client
        self._max_body = max_body
        self.publish = Combined(partial(self._publish, _PUBLISH))
        self._publish_to_drain = Combined(self._publish_within_headroom)
        self._ceiling: int | None = None  # bytes of memory, while the server is full

    async def beyond_maxmemory(
        self, messages: Sequence[Outgoing], answers: Sequence[PublishError | None]
    ) -> Sequence[PublishError | None]:
        """Publish again what a full server has refused to a handler, and return the new answers. The handler's message
        frees its memory only after this publish, so without it the server would stay full."""
        refused = [at for at, error in enumerate(answers) if error is not None and isinstance(error.__cause__, Full)]
        if not refused:
            return answers
        again = dict(zip(refused, await self._publish_to_drain([messages[at] for at in refused]), strict=True))
        return [again.get(at, answer) for at, answer in enumerate(answers)]

    async def _publish_within_headroom(self, messages: Sequence[Outgoing]) -> list[PublishError | None]:
        try:
            info = text(await self._client.call("INFO", "memory"))
        except BrokerClosed:
            raise
        except BrokerError:  # INFO may be forbidden; then the server's own limit holds
            return await self._publish(_PUBLISH, messages)
        used = int(info.partition("used_memory:")[2].split()[0])
        self._ceiling = self._ceiling or used + max(_HEADROOM, used // 10)
        return await self._publish(_PUBLISH_TO_DRAIN if used < self._ceiling else _PUBLISH, messages)

    async def _publish(self, script: Script, messages: Sequence[Outgoing]) -> list[PublishError | None]:
        answers: list[PublishError | None] = [None] * len(messages)
        batch: dict[int, _Arguments] = {}
        size = 0
        for place, message in enumerate(messages):
            try:
                batch[place] = self._arguments(message)
                size += len(message.body)
            except TooLarge as error:
                answers[place] = error
            except ValueError as error:
                answers[place] = _error(Rejected, error, message)
            if batch and (place == len(messages) - 1 or len(batch) == _MOST or size > _MOST_BYTES):
                try:
                    await self._send(script, batch, messages, answers)
                except BrokerClosed:
                    raise
                except BrokerError as error:  # later ones are not sent, so that none overtakes
                    kind = Blocked if isinstance(error, NotWriting) else Unavailable
                    for at in (*batch, *range(place + 1, len(messages))):
                        unknown = isinstance(error, Cut) and at <= place
                        answers[at] = _error(OutcomeUnknown if unknown else kind, error, messages[at])
                    break
                size = 0
        return answers

    async def _send(
        self,
        script: Script,
        batch: dict[int, _Arguments],
        messages: Sequence[Outgoing],
        answers: list[PublishError | None],
    ) -> None:
        """Move the messages from `batch` to `answers`. The server refuses a script as a whole for one value or key, so
        the messages are then sent again without it."""
        by_name = False
        while batch:
            part = batch
            if by_name:
                name = next(iter(batch.values()))[0]
                part = {at: one for at, one in batch.items() if one[0] == name}
            names = {one[0] for one in part.values()}
            places = list(part)
            try:
                keys = [key for name in names for key in (name, LATER + name)]
                for at, why in await self._client.run(script, keys, *chain.from_iterable(part.values())):
                    answers[places[at]] = self._refusal(text(why), messages[places[at]])
                if script is _PUBLISH:
                    self._ceiling = None
            except Oversized as error:
                # A name is also a part of a key, which is longer.
                places = [at for at, one in part.items() if error.size <= max(map(len, (*one, LATER + one[0])))]
                for at in places:
                    answers[at] = _error(TooLarge, error, messages[at])
            except Forbidden as error:
                if len(names) > 1:
                    by_name = True
                    continue
                await self._client.run(script, ())  # raises unless the name is the reason
                for at in places:
                    answers[at] = _error(Rejected, error, messages[at])
            for at in places:
                del batch[at]

    def _arguments(self, m: Outgoing) -> _Arguments:
        if len(m.body) > self._max_body and not m.stored:
            why = f"its body has {len(m.body)} bytes, and the limit is max_body={self._max_body}"
            raise TooLarge(why, name=m.name, message_id=m.message_id)
        message_id = raw(m.message_id)
        key = b"" if m.key is None else b"k" + raw(m.key)
        headers = packed(m.headers)
        pause = b"%d" % math.ceil(m.delay * 1000) if m.delay > 0 else b"0"
        return _key_of(m.name), pause, b"1" if m.kept else b"0", message_id, key, headers, m.body

    def _refusal(self, why: str, message: Outgoing) -> PublishError:
        if not why:
            return _error(Unroutable, "no group has subscribed to this name", message)
        if why.endswith("NODELAY"):
            return _error(Rejected, "a channel has no delays", message)
        if why.startswith("WRONGTYPE"):
            why = "the key of this name holds something else than a stream; use another name or another database"
            return _error(Rejected, f"{self._client.server}: {why}", message)
        error = answered(why, self._client.server)
        return _error(Unavailable if error.transient else Rejected, error, message)
