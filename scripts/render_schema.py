"""Renders today's schema of each database into docs/schema. Run it with `make schema`, which starts a Postgres.

The file for Postgres comes from the catalog of a migrated database, so it has only the live version of each function.
"""

import asyncio
import re
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import asyncpg

from streamfw.brokerkit.sql.migrations import Migrations
from streamfw_mysql.dialect import MariaDbDialect, MySqlDialect
from streamfw_mysql.schema import MIGRATIONS as MYSQL
from streamfw_postgres import PostgresBroker, PostgresOffsets, migrate
from streamfw_postgres.schema.migrations import all_series
from streamfw_sqlite.connection import MIGRATIONS as SQLITE

ROOT = Path(__file__).resolve().parents[1]
FOLDER = ROOT / "docs" / "schema"

# What each table is for. The tables of SQLite and MySQL have `streamfw_` before these names.
PURPOSES = {
    "claim_journal": "Claims by row locks that are in progress, so that the crash of a process counts as an attempt.",
    "consumer": "The queues and their groups. A publish stores one message for each group of its queue.",
    "format": "The format of these tables, and the oldest format whose programs can use them.",
    "held_key": "Keys of ordered subscribers whose first message waits for a retry. Their later messages wait too.",
    "history": "Finished messages of queues that keep a history. Its partitions, one per day, come and go.",
    "history_rest": "The rows of `history` for whose day no partition exists.",
    "inbox": "The inbox: ids of handled messages, by which duplicates are dropped.",
    "job": "The state, progress and result of jobs, and their sets.",
    "job_waiter": "The jobs that a process waits for, so that only their changes send a notification.",
    "journal": "The groups of shared readers. Each has a journal of who has taken and finished which message.",
    "journal_row": "The entries of those journals.",
    "journal_snapshot": "Saved states of those journals, so that old entries can be deleted.",
    "log": "The logs, whose messages stay after they are read, with their partitions and retention.",
    "log_once": "Tokens of recent appends to a log, so that a repeated append is not stored twice.",
    "log_record": "The messages of all logs.",
    "mark": "The inbox: ids of handled messages, by which duplicates are dropped.",
    "crash_record": "Working processes under locks or `Wal`, and after a crash the messages that they handle.",
    "member": "The processes that share an ordered or limited subscriber, and the share of each.",
    "message": "The messages of all queues, also delayed ones, dead letters and those of the outbox.",
    "pause": "The groups that are paused in all their processes, also those of other brokers.",
    "process": "The last report of each running process, for `streamfw status` and the dashboard.",
    "rate": "How much of a rate limit each process has used.",
    "relay": "The processes that forward the outbox, and the brokers that they publish to.",
    "schedule": "When each schedule was last due, so that only one process fires it.",
    "shard_handover": "The earlier replication slots of a change reader whose number of shards has changed.",
    "slot_record": "What each replication slot has published, so that a gap in the changes is noticed.",
    "sqs_queue": "The queues of the SQS server, and their attributes. Their messages are in logs.",
    "stream_offset": "How far groups have read streams of RabbitMQ. Only `PostgresOffsets` creates this table.",
    "table_copy": "How far the existing rows of a table were read, for subscribers to its changes that want them too.",
    "table_wake": "Always empty. Its trigger wakes the subscribers of your own tables at a commit.",
    "tracked": "Messages to other brokers that are published again until a consumer has acknowledged them.",
    "turn": "Rows that are only locked, so that short transactions take turns.",
    "unique": "The keys of unique messages, and the rows that wait under each key.",
    "unique_key": "The keys of unique messages, and the rows that wait under each key.",
    "wake_state": "A count of recent commits, so that only some of them notify the subscribers.",
}
HEAD = """\
-- The schema of streamfw on {database}, for reading. {how}
-- `make schema` generates this file from {package}/migrations."""

TABLES = """
select c.oid, c.relname, c.relkind = 'S' as is_sequence, c.relpersistence = 'u' as is_unlogged,
  c.relreplident = 'f' as logs_whole_rows, array_to_string(c.reloptions, ', ') as options,
  pg_get_partkeydef(c.oid) as partition_key, pg_get_expr(c.relpartbound, c.oid) as bound,
  (select inhparent::regclass::text from pg_inherits where inhrelid = c.oid) as parent,
  quote_literal(obj_description(c.oid, 'pg_class')) as comment,
  (select string_agg(lower(privilege_type), ', ' order by privilege_type) from aclexplode(c.relacl) where grantee = 0)
    as public_rights
from pg_class c
where c.relnamespace = 'streamfw'::regnamespace and c.relkind not in ('i', 'I')
  and not exists (select from pg_depend d where d.classid = 'pg_class'::regclass and d.objid = c.oid
    and d.deptype = 'i' and c.relkind = 'S')
order by c.relname ~ 'migration$', c.relname"""
COLUMNS = """
select attname, concat_ws(' ', attname, format_type(atttypid, atttypmod),
    (select 'collate ' || quote_ident(collname) from pg_collation where oid = attcollation and collname <> 'default'),
    case when attnotnull then 'not null' end, 'default ' || pg_get_expr(adbin, adrelid),
    case attidentity when 'a' then 'generated always as identity' when 'd' then 'generated by default as identity' end),
  quote_literal(col_description(attrelid, attnum))
from pg_attribute left join pg_attrdef on (adrelid, adnum) = (attrelid, attnum)
where attrelid = $1 and attnum > 0 and not attisdropped order by attnum"""
# Without triggers, and without `not null`, which is a constraint only from Postgres 18 on.
CONSTRAINTS = """
select pg_get_constraintdef(oid) from pg_constraint where conrelid = $1 and contype not in ('n', 't')
order by contype <> 'p', conname"""
INDEXES_AND_TRIGGERS = """
select pg_get_indexdef(indexrelid) collate "C", 1 from pg_index
where indrelid = $1 and not exists (select from pg_constraint where conindid = indexrelid)
union all select pg_get_triggerdef(oid), 2 from pg_trigger where tgrelid = $1 and not tgisinternal order by 2, 1"""
ROUTINES = """
select proname, oid::regprocedure::text as signature, pg_get_functiondef(oid) as definition,
  prosqlbody is not null as is_parsed, has_function_privilege('public', oid, 'execute') as is_public,
  quote_literal(obj_description(oid, 'pg_proc')) as comment
from pg_proc where pronamespace = 'streamfw'::regnamespace order by proname, oid::regprocedure::text collate "C"
"""


def purpose(table: str) -> str:
    """Return the comment that says what a table is for."""
    if table.endswith("migration"):
        part = table.removesuffix("migration").removesuffix("_") or "queues"
        return f"-- The applied migrations of the part `{part}`."
    if table not in PURPOSES:
        raise SystemExit(f"render_schema.py: say in PURPOSES what the table {table!r} is for")
    return f"-- {PURPOSES[table]}"


def creation(head: str, items: list[str], options: str) -> str:
    """Return ``create table`` with one line per column or constraint."""
    lines = ",\n".join(f"  {item}" for item in items)
    return f"{head} (\n{lines}\n){options};"


def wrapped(sql: str) -> str:
    """Return a statement in short lines. A break within quotes would change a value."""
    glued = re.sub(r"'[^']*'", lambda quoted: quoted[0].replace(" ", "\0"), sql)
    lines = textwrap.fill(glued, 120, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
    return lines.replace("\0", " ")


def from_statements(migrations: Migrations) -> Iterator[str]:
    """Yield each table of SQLite or MySQL with its indexes."""
    statements = [" ".join(sql.split()) for sql in migrations.missing()]
    for table in sorted(migrations.tables):
        (sql,) = [one for one in statements if one.startswith(f"create table if not exists {table} ")]
        body, _, options = sql.partition("(")[2].rpartition(")")
        indexes = [wrapped(f"{one};") for one in statements if f" on {table} " in one]
        created = creation(f"create table {table}", split_list(body), options)
        yield "\n".join([purpose(table.removeprefix("streamfw_")), created, *indexes])


def split_list(sql: str) -> list[str]:
    """Split at the commas outside of parentheses."""
    items: list[str] = []
    for piece in sql.split(", "):
        if items and items[-1].count("(") > items[-1].count(")"):
            items[-1] += f", {piece}"
        else:
            items.append(piece)
    return items


def sqlite() -> str:
    how = "The broker creates it. Times are microseconds since 1970."
    head = HEAD.format(database="SQLite", package="streamfw_sqlite", how=how)
    return "\n\n".join([head, *from_statements(SQLITE)]) + "\n"


def mysql() -> str:
    head = HEAD.format(database="MySQL", package="streamfw_mysql", how="`streamfw mysql migrate` creates it.")
    head += f"\n-- Times are microseconds since 1970. On MariaDB, the collation is {MariaDbDialect.collation}."
    return "\n\n".join([head, *from_statements(MYSQL)]).replace("{collation}", MySqlDialect.collation) + "\n"


async def table_of(connection: asyncpg.Connection, table: asyncpg.Record) -> str:
    """Return the statements for a table or a sequence of Postgres."""
    name, lines = f"streamfw.{table['relname']}", []
    if table["is_sequence"]:
        lines += [purpose(table["relname"]), f"create sequence {name};"]
    elif table["parent"]:
        lines += [purpose(table["relname"]), f"create table {name} partition of {table['parent']} {table['bound']};"]
    else:
        columns = await connection.fetch(COLUMNS, table["oid"])
        items = [row[1] for row in columns] + [row[0] for row in await connection.fetch(CONSTRAINTS, table["oid"])]
        options = f" partition by {table['partition_key']}" if table["partition_key"] else ""
        if table["options"]:
            options += wrapped(f" with ({table['options']})")
        head = f"create unlogged table {name}" if table["is_unlogged"] else f"create table {name}"
        lines += [purpose(table["relname"]), creation(head, items, options)]
        lines += [wrapped(f"{row[0]};") for row in await connection.fetch(INDEXES_AND_TRIGGERS, table["oid"])]
        lines += [f"comment on column {name}.{column} is\n  {text};" for column, _, text in columns if text]
    kind = "sequence" if table["is_sequence"] else "table"
    if table["comment"]:
        lines.append(f"comment on {kind} {name} is\n  {table['comment']};")
    if table["logs_whole_rows"]:
        lines.append(f"alter table {name} replica identity full;")
    if table["public_rights"]:
        lines.append(f"grant {table['public_rights']} on {kind} {name} to public;")
    return "\n".join(lines)


def routine_of(routine: asyncpg.Record) -> str:
    """Return the statements for a function or a procedure."""
    if routine["is_parsed"]:  # the server keeps no text of such a body, and each version prints it in its own way
        pattern = rf"^create (?:or replace )?function \{{schema}}\.{routine['proname']}\(.*?;$"
        written = "\n".join(one.sql for part in all_series() for one in part.migrations)
        lines = [re.findall(pattern, written, re.MULTILINE | re.DOTALL)[-1].replace("{schema}", "streamfw")]
    else:
        first, _, rest = routine["definition"].strip().partition("\n")
        lines = [wrapped(first), f"{rest};"]
    if routine["comment"]:
        lines.append(f"comment on routine streamfw.{routine['proname']} is\n  {routine['comment']};")
    if not routine["is_public"]:
        lines.append(f"revoke execute on routine {routine['signature']} from public;")
    return "\n".join(lines)


async def postgres(dsn: str) -> str:
    """Migrate a database, and return its schema."""
    await migrate(PostgresBroker(dsn))
    await PostgresOffsets(dsn).migrate()
    connection = await asyncpg.connect(dsn, server_settings={"search_path": "pg_catalog"})
    try:
        tables = [await table_of(connection, table) for table in await connection.fetch(TABLES)]
        routines = [routine_of(routine) for routine in await connection.fetch(ROUTINES)]
    finally:
        await connection.close()
    how = "`streamfw postgres migrate` creates it."
    head = HEAD.format(database="Postgres", package="streamfw_postgres", how=how)
    return "\n\n".join([head, "-- Tables", *tables, "-- Functions and procedures", *routines]) + "\n"


def main() -> None:
    sys.path.insert(0, str(ROOT))
    from tests.services import postgres as services

    FOLDER.mkdir(exist_ok=True)
    (FOLDER / "sqlite.sql").write_text(sqlite())
    (FOLDER / "mysql.sql").write_text(mysql())
    with services.own(services.NEWEST, services.run_directory("schema")) as server:
        (FOLDER / "postgres.sql").write_text(asyncio.run(postgres(server.facts.dsn)))


if __name__ == "__main__":
    main()
