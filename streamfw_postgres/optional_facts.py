"""The functions and views that only checks need. A managed server may refuse them, and a DBA may revoke them.

A statement that names one is sent through `fetch_facts`. If the statement fails, each such name in it is tried alone.
Those that fail get a warning, and are replaced by a stand-in, so the other facts of the statement are still read. A
``case`` around the name would not do, because the server checks the right to a function even if it is not called.
"""

from __future__ import annotations

import logging
import re
import time
from typing import Final, NamedTuple

import asyncpg

from streamfw.errors import BrokerError

from .errors import cannot_run
from .sessions.dedicated import DedicatedConnection

log = logging.getLogger("streamfw.postgres")
_AGAIN: Final = 300.0  # seconds until a refused name is tried again. Each try is an error in the server's log
_warned: set[tuple[str, str]] = set()  # a database and a name; an app has several connections


class _Fact(NamedTuple):
    """`text`: as it stands in statements. `probe`: a statement with only this. `without`: what is unchecked then."""

    text: str
    stand_in: str
    probe: str
    without: str


def _value(text: str, kind: str, without: str, rest: str = "") -> _Fact:
    return _Fact(text, f"null::{kind}", f"select {text} {rest}", without)


def _view(name: str, without: str, stand_in: str = "") -> _Fact:
    empty = f"jsonb_populate_recordset(null::pg_catalog.{name}, '[]')"
    return _Fact(name, stand_in or empty, f"select * from {name} limit 1", without)


_ON_PRIMARY: Final = "where not pg_is_in_recovery()"
_FALSE_GAP: Final = "a crash of the server may be taken for a gap in the log"
_NO_LINEAGE: Final = f"a failover or restore while the app is stopped is not noticed, and {_FALSE_GAP}"
_SLOT_STATISTICS: Final = "pg_stat_get_replication_slot(r.slot_name)"
# A text comes before those that it or its stand-in contains.
_FACTS: Final = {
    "pg_walfile_name": _value("pg_walfile_name(pg_current_wal_lsn())", "text", _NO_LINEAGE, _ON_PRIMARY),
    "pg_control_system": _value(
        "(select system_identifier from pg_control_system())",
        "bigint",
        f"the cluster of log_host= is not checked, {_NO_LINEAGE}",
    ),
    "pg_control_checkpoint": _value(
        "(select redo_lsn from pg_control_checkpoint())", "pg_lsn", f"pg_upgrade or {_FALSE_GAP}"
    ),
    "pg_current_wal_lsn": _value(
        "pg_current_wal_lsn()", "pg_lsn", "the sizes of slots show as 0, and no standby's lag is checked", _ON_PRIMARY
    ),
    "pg_last_wal_replay_lsn": _value(
        "pg_last_wal_replay_lsn()", "pg_lsn", f"a standby's position is not checked, and a failover or {_FALSE_GAP}"
    ),
    "pg_last_wal_receive_lsn": _value(
        "pg_last_wal_receive_lsn()", "pg_lsn", "a failover may be taken for a restore, and so for a gap in the log"
    ),
    "pg_is_wal_replay_paused": _value(
        "pg_is_wal_replay_paused()", "bool", "a paused standby is not named as such", "where pg_is_in_recovery()"
    ),
    "pg_stat_get_bgwriter_stat_reset_time": _value("pg_stat_get_bgwriter_stat_reset_time()", "timestamptz", _FALSE_GAP),
    "pg_stat_archiver": _view("pg_stat_archiver", _FALSE_GAP),
    "pg_current_wal_insert_lsn": _Fact(
        "pg_current_wal_insert_lsn()",
        "pg_current_wal_flush_lsn()",
        f"select pg_current_wal_insert_lsn() {_ON_PRIMARY}",
        "pg_current_wal_flush_lsn() takes its place",
    ),
    "pg_postmaster_start_time": _Fact(
        "pg_postmaster_start_time()",
        "pg_conf_load_time()",
        "select pg_postmaster_start_time()",
        "a reload of the server's settings is taken for a restart",
    ),
    "pg_stat_replication_slots": _view(
        "pg_stat_replication_slots",
        "pg_stat_get_replication_slot() takes its place",
        f"(select r.slot_name::text, total_txns, stats_reset from pg_replication_slots r, {_SLOT_STATISTICS} f)",
    ),
    # Every slot counts as used. Otherwise each start would report a gap, and copy the tables again.
    "pg_stat_get_replication_slot": _Fact(
        _SLOT_STATISTICS,
        "(select 1 as total_txns, null::timestamptz as stats_reset)",
        f"select total_txns from (select 'none' as slot_name) r, {_SLOT_STATISTICS} f",
        "a slot that is dropped and created again by SQL while the app is stopped is not noticed as a gap",
    ),
    "pg_stat_replication": _view("pg_stat_replication", "the server's standbys and readers are not checked"),
    "pg_stat_wal_receiver": _view("pg_stat_wal_receiver", "a standby's connection to its primary is not checked"),
    "pg_stat_activity": _view("pg_stat_activity", "the connections and transactions of others are not checked"),
    "pg_stat_user_tables": _view("pg_stat_user_tables", "dead rows and vacuums are not shown"),
    "pg_stat_progress_vacuum": _view("pg_stat_progress_vacuum", "a running vacuum may be blamed for dead rows"),
    "pg_prepared_xacts": _view("pg_prepared_xacts", "prepared transactions that delay a slot or vacuum are not named"),
    **{
        name: _value(
            f"{name}(t)", "bigint", "changes that wait for a standby may not be noticed", "from (select 0::oid t) x"
        )
        for name in ("pg_stat_get_tuples_inserted", "pg_stat_get_tuples_updated", "pg_stat_get_tuples_deleted")
    },
}


async def fetch_facts(role: DedicatedConnection, sql: str, *args: object) -> list[asyncpg.Record]:
    """Like `DedicatedConnection.fetch`, outside of a transaction. Unless another fact can take its place, a function
    that the server refuses is null, and such a view is empty. Their names are then in ``role.refused``."""
    for name, since in list(role.refused.items()):
        if time.monotonic() - since > _AGAIN:
            del role.refused[name]
    while True:
        sent = _with_stand_ins(sql, role)
        try:
            return await role.fetch(sent, *args)
        except BrokerError as error:
            if not cannot_run(error.__cause__):
                raise
            for name, fact in _FACTS.items():
                if name not in role.refused and _pattern(fact).search(_with_stand_ins(sql, role)):
                    await _probe(role, name, fact)
            if _with_stand_ins(sql, role) == sent:
                raise


def _pattern(fact: _Fact) -> re.Pattern[str]:
    return re.compile(rf"(?<![\w.]){re.escape(fact.text)}(?!\w)")


def _with_stand_ins(sql: str, role: DedicatedConnection) -> str:
    for name, fact in _FACTS.items():
        if name in role.refused:
            sql = _pattern(fact).sub(fact.stand_in, sql)
    return sql


async def _probe(role: DedicatedConnection, name: str, fact: _Fact) -> None:
    try:
        await role.fetch(fact.probe)
    except BrokerError as error:
        if not cannot_run(error.__cause__):
            raise
        role.refused[name] = time.monotonic()
        database = await role.value("select current_database()::text")
        if (database, name) not in _warned:
            _warned.add((database, name))
            said = str(error.__cause__).partition("\n")[0]
            log.warning("database %s refuses %s, so %s. The server says: %s", database, name, fact.without, said)
