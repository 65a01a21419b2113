"""Removes messages of one group. Entries are read and matched here, and a script takes them if they still wait.

Theory of operation
    The groups of a name share its stream, so an entry is removed by acknowledging it. To reach an unread one, the
    entries before it are read for the consumer ``released``, which keeps their order. The groups also share the delayed
    messages. Those become delayed messages of each other group's own stream.

    The retry of an ordered source waits in its process, and is pending. So are the entries behind it. They are removed
    if their pause is long enough for the process to hear of that; see `discard_watch`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Any, Final

import msgspec

from streamfw.broker import Subscription
from streamfw.contracts.administration import Portion, Removal
from streamfw_redis.client import Argument, Client, Script
from streamfw_redis.consume.scripts import GROUP_LUA
from streamfw_redis.layout import LATER, content_of, fields_of, group_keys, message_of, raw, script_keys, text

from .discard_watch import NOTICE, discarded_key
from .queues import entries

_PAGE: Final = 200  # entries of one script, during which the server does nothing else
_SEARCHED: Final = 100_000  # unread entries among which one is looked for, because those before it become pending

# Further keys: the discarded ids, the dead letters, and more. Arguments: whether to trim, whether to take claimed
# entries, the number of fields of a dead letter, those fields, and from `ITEMS` on the script's own.
_LUA: Final = (
    GROUP_LUA
    + f"local NOTICE = {round(NOTICE * 1000)}"
    + """
local DISCARDED, DEAD, ITEMS = KEYS[10], KEYS[11], 6 + ARGV[5]
local function bury()  -- before the removal, because it may fail
  if ITEMS == 6 then return end
  local answer = add(DEAD, {unpack(ARGV, 6, ITEMS - 1)}, 0)
  if failed(answer) then error(answer) end
  call('SADD', NAMES, DEAD)
end
local function tidy()
  trim(OWN)
  if ARGV[3] == '1' then trim(STREAM) end
end
"""
)
# Returns the groups of the name, and for each stream the group's last read id and the last id.
_SURVEY: Final = Script(
    GROUP_LUA
    + """
local groups, places = {}, {}
for i, one in ipairs(groups_of(STREAM)) do groups[i] = one.name end
for i, stream in ipairs(streams) do
  local one, last = group_of(stream, group), pcall('XREVRANGE', stream, '+', '-', 'COUNT', 1)[1]
  places[i] = {one and one['last-delivered-id'] or '0-0', last and last[1] or '0-0'}
end
return {groups, places}
""",
    flags="no-writes",
)
# Arguments: the stream's number, a last id, a count, and whether the entries stay. Reads entries up to that id, and
# returns them. Those that stay are released.
_READ: Final = Script(
    _LUA
    + """
local stream, stay = streams[tonumber(ARGV[ITEMS])], ARGV[ITEMS + 3] == '1'
local one = group_of(stream, group)
local found = one and call('XRANGE', stream, '(' .. one['last-delivered-id'], ARGV[ITEMS + 1], 'COUNT', ARGV[ITEMS + 2])
if not found or #found == 0 then return {} end
if stay then
  call('XREADGROUP', 'GROUP', group, RELEASED, 'COUNT', #found, 'STREAMS', stream, '>')
  for i, entry in ipairs(found) do give_back(stream, entry[1], 1); found[i] = entry[1] end
else
  call('XREADGROUP', 'GROUP', group, RELEASED, 'COUNT', #found, 'NOACK', 'STREAMS', stream, '>')
  tidy()
end
return found
"""
)
# Arguments: the stream's number, the id to begin after, and a count. Returns for each pending entry its id, its fields,
# its attempts, its last error, and whether it waits for a retry.
_PENDING: Final = Script(
    _LUA
    + """
local stream, found = streams[tonumber(ARGV[ITEMS])], {}
for i, pending in ipairs(pcall('XPENDING', stream, group, '(' .. ARGV[ITEMS + 1], '+', ARGV[ITEMS + 2])) do
  local id, entry = prefix[stream] .. pending[1], call('XRANGE', stream, pending[1], pending[1])[1]
  local waits = pause_of(id) > 0
  local attempts = pending[4] - (waits and pending[2] ~= RELEASED and 1 or 0)
  found[i] = {id, entry and entry[2] or {}, attempts, call('HGET', RECOVERED, 'e' .. id) or '', waits and 1 or 0}
end
return found
""",
    flags="no-writes",
)
# Arguments: ids of pending entries. Returns those that were removed, and the number of those that a worker has.
_ACKNOWLEDGE: Final = Script(
    _LUA
    + """
local gone, claimed = {}, 0
for i = ITEMS, #ARGV do
  local stream, id = place(ARGV[i])
  local pending, entry = pcall('XPENDING', stream, group, id, id, 1)[1], call('XRANGE', stream, id, id)[1]
  if pending and entry then
    local key, pause = nil, pause_of(ARGV[i])
    for at = 1, #entry[2], 2 do if entry[2][at] == 'key' then key = 'k' .. entry[2][at + 1] end end
    local lease = select(2, member(pending[2])) or math.huge
    if pending[2] == RELEASED or pending[3] > lease or ARGV[4] == '1' or math.max(pause, pause_of(key or '')) > NOTICE
    then
      bury()
      call('XACK', stream, group, id)
      call('HDEL', RECOVERED, ARGV[i], 'e' .. ARGV[i])
      call('ZREM', DUE, ARGV[i], pause > 0 and key or '')
      if pending[2] ~= RELEASED then
        call('SADD', DISCARDED, ARGV[i])
        call('EXPIRE', DISCARDED, 60)
      end
      table.insert(gone, ARGV[i])
    else
      claimed = claimed + 1
    end
  end
end
tidy()
return {gone, claimed}
"""
)
# Arguments: the stream's number, and delayed messages. Each goes to the further keys instead. Returns 1 for each that
# was still there.
_UNSCHEDULE: Final = Script(
    _LUA
    + """
local later, gone = LATER[streams[tonumber(ARGV[ITEMS])]], {}
for i = ITEMS + 1, #ARGV do
  local due = call('ZSCORE', later, ARGV[i])
  if due then
    bury()
    for at = 12, #KEYS - 4 do call('ZADD', KEYS[at], due, ARGV[i]) end
    call('ZREM', later, ARGV[i])
  end
  table.insert(gone, due and 1 or 0)
end
return gone
"""
)
# Arguments: ids. Deletes entries of a stream that still has no group. Returns 1 for each that was there.
_DELETE: Final = Script(
    _LUA
    + """
local gone, unread = {}, #groups_of(STREAM) == 0
for i = ITEMS, #ARGV do table.insert(gone, unread and call('XDEL', STREAM, ARGV[i]) or 0) end
return gone
"""
)
# Argument: a delayed message. Returns its fields.
_UNPACK: Final = Script(
    "local found = {}\nfor i, one in ipairs(ARGV) do found[i] = cmsgpack.unpack(one:sub(17)) end\nreturn found",
    flags="no-writes",
)


class _Found(msgspec.Struct):
    """A message that the removal takes. `place`: its id in a stream, or its member of a sorted set."""

    place: bytes
    message_id: str
    letter: Sequence[bytes] = ()
    is_retry: bool = False


class GroupRemoval:
    """One removal; see `Discarding.remove`. `trim`: whether finished entries are deleted."""

    def __init__(self, client: Client, subscription: Subscription, removal: Removal, trim: bool) -> None:
        self._client = client
        self._subscription = subscription
        self._removal = removal
        self._trim = trim
        self._name = subscription.name
        self._group = subscription.group
        self._keys = script_keys(self._name, self._group)

    async def portions(self) -> AsyncIterator[Portion]:
        """Remove the messages, in the direction in which they move."""
        groups, places = await self._client.run(_SURVEY, self._keys, raw(self._group), "")
        if raw(self._group) not in (groups or [b""]):
            return
        others = [group_keys(self._name, text(one))[1] for one in groups if one != raw(self._group)]
        steps = [self._delayed(1, others), self._delayed(2, ())]
        if groups:
            steps += [self._unread(number, *place) for number, place in enumerate(places, 1)]
            steps.append(self._pending())
        else:
            steps.append(self._without_group())
        for step in steps:
            async for portion in step:
                yield portion

    async def _run(
        self, script: Script, *items: Argument, letter: Sequence[bytes] = (), keys: Sequence[bytes] = ()
    ) -> Any:
        dead = raw(self._subscription.dead_letter or self._name)
        every_key = (*self._keys, discarded_key(self._name, self._group), dead, *keys)
        flags = int(self._trim), int(self._removal.claimed)
        return await self._client.run(script, every_key, raw(self._group), "", *flags, len(letter), *letter, *items)

    def _match(
        self, place: bytes, entry_id: bytes, fields: Sequence[bytes], more: int = 0, why: str = ""
    ) -> list[_Found]:
        """Return the message of an entry, if the removal takes it. `more`: its attempts beside those in its fields."""
        content = content_of(self._name, entry_id, fields)
        removal = self._removal
        if not fields or not removal.takes(content.message_id):
            return []
        if removal.letter is None:
            return [_Found(place, content.message_id)]
        attempts = content.attempts + more
        message = message_of(self._name, entry_id, fields)
        headers = removal.letter_headers(self._subscription, content.headers, attempts, why or content.error)
        return [_Found(place, content.message_id, fields_of(message, content.body, headers))]

    def _pages(self, found: Sequence[_Found]) -> list[Sequence[_Found]]:
        """Divide messages for the scripts, each of which takes one dead letter."""
        size = _PAGE if self._removal.letter is None else 1
        return [found[first : first + size] for first in range(0, len(found), size)]

    async def _delayed(self, number: int, others: Sequence[bytes]) -> AsyncIterator[Portion]:
        """Remove delayed messages of a stream. `others`: the own streams of the groups that share them."""
        client = self._client
        cursor = b"0"
        later = client.key(LATER + self._keys[number - 1])
        if not (left := await client.call("ZCARD", later)):
            return
        if others and await client.call("EXISTS", *map(client.key, others)) < len(others):
            yield Portion(note=f"{left:,} delayed messages stay, because a group of another program shares them.")
            return
        newest = b"%016d" % int(await client.call("GET", client.key(b"streamfw:sequence")) or 10**15)
        while True:
            cursor, page = await client.call("ZSCAN", later, cursor, "COUNT", _PAGE)
            members = [member for member in page[::2] if member[:16] <= newest]
            contents = await client.run(_UNPACK, (), *members) if members else ()
            pairs = zip(members, contents, strict=True)
            for some in self._pages([one for member, fields in pairs for one in self._match(member, b"0-0", fields)]):
                keys = [LATER + own for own in others]
                places = [one.place for one in some]
                gone = await self._run(_UNSCHEDULE, number, *places, letter=some[0].letter, keys=keys)
                yield Portion([one.message_id for one, was_there in zip(some, gone, strict=True) if was_there])
            if cursor == b"0":
                return

    async def _unread(self, number: int, after: bytes, last: bytes) -> AsyncIterator[Portion]:
        """Purge the unread entries of a stream, or make them pending up to the one that is meant."""
        if self._removal.message_id is None:
            while page := await self._run(_READ, number, last, _PAGE, 0):
                yield Portion([content_of(self._name, *entry).message_id for entry in page])
            return
        meant = None
        searched = 0
        async for entry_id, fields in entries(self._client, self._keys[number - 1], after, _SEARCHED):
            searched += 1
            if self._match(entry_id, entry_id, fields):
                meant = entry_id
        while meant is not None and await self._run(_READ, number, meant, _PAGE, 1):
            pass
        if meant is None and searched == _SEARCHED:
            yield Portion(note=f"Only the first {_SEARCHED:,} unread messages were searched.")

    async def _pending(self) -> AsyncIterator[Portion]:
        found: list[_Found] = []
        for number in (1, 2):
            after = b"0-0"
            while page := await self._run(_PENDING, number, after, _PAGE):
                for place, fields, attempts, why, is_retry in page:
                    after = place.lstrip(b"+")
                    for one in self._match(place, after, fields, attempts, text(why)):
                        one.is_retry = bool(is_retry)
                        found.append(one)
        found.sort(key=lambda one: one.is_retry)  # a retry frees its key, so it goes last
        for some in self._pages(found):
            gone, claimed = await self._run(_ACKNOWLEDGE, *[one.place for one in some], letter=some[0].letter)
            yield Portion([one.message_id for one in some if one.place in gone], claimed=claimed)

    async def _without_group(self) -> AsyncIterator[Portion]:
        found: list[_Found] = []
        if await self._client.call("TYPE", self._client.key(self._keys[0])) in (b"stream", "stream"):
            async for entry_id, fields in entries(self._client, self._keys[0], b"0-0", float("inf")):
                found += self._match(entry_id, entry_id, fields)
        for some in self._pages(found):
            gone = await self._run(_DELETE, *[one.place for one in some])
            yield Portion([one.message_id for one, was_there in zip(some, gone, strict=True) if was_there])
