"""The state of the standby of ``log_host=``, for commands that also have to work while it is down."""

from __future__ import annotations

from typing import Final

import msgspec

from streamfw.errors import BrokerError
from streamfw_postgres.optional_facts import fetch_facts
from streamfw_postgres.wal.plans import LogServer

_WRITTEN: Final = "select (pg_current_wal_lsn() - '0/0')::bigint"
_REPLAYED: Final = """
select (pg_last_wal_replay_lsn() - '0/0')::bigint, pg_is_wal_replay_paused(), exists (select from pg_stat_wal_receiver)
where pg_is_in_recovery()"""


class StandbyState(msgspec.Struct, frozen=True):
    """`exists`: the log is read from another server than the primary. `unreplayed`: bytes of the primary's log that it
    lacks. `problem`: why it does not catch up, or cannot be asked. `error`: that of asking it."""

    exists: bool = False
    unreplayed: int = 0
    problem: str = ""
    error: BrokerError | None = None


async def read_standby(server: LogServer) -> StandbyState:
    """Compare the standby with its primary. Raises `BrokerError` only if the primary fails."""
    if not server.is_standby:
        return StandbyState()
    ((written,),) = await fetch_facts(server.primary, _WRITTEN)
    name = f"the standby {server.log_host} of log_host="
    try:
        found = await fetch_facts(server.reader, _REPLAYED)
    except BrokerError as error:
        return StandbyState(True, problem=f"{name} cannot be asked for its slots: {error}", error=error)
    if not found:  # it was promoted
        return StandbyState()
    ((replayed, is_paused, is_connected),) = found
    if written is None or replayed is None or written <= replayed:
        return StandbyState(True)
    if is_paused:
        return StandbyState(True, written - replayed, f"{name} has paused its replay")
    if is_connected or "pg_stat_wal_receiver" in server.reader.refused:
        return StandbyState(True, written - replayed)
    return StandbyState(True, written - replayed, f"{name} has no connection to its primary")
