"""New migrations keep the rule of CONTRIBUTING.md, so that they can run beside a service's traffic."""

import re
from pathlib import Path

import pytest

from streamfw.brokerkit.migration_files import read_migrations

ROOT = Path(__file__).resolve().parents[3]
# The last version of each series that was written before the rule. Never raise these.
BEFORE_THE_RULE = {
    "history": 2,
    "inbox": 2,
    "jobs": 3,
    "jobs_details": 3,
    "jobs_lists": 1,
    "jobs_tasks": 1,
    "journal": 1,
    "log": 3,
    "pauses": 1,
    "processes": 1,
    "queues": 16,
    "rates": 1,
    "relays": 1,
    "schedules": 2,
    "shards": 1,
    "slots": 2,
    "sqs": 2,
    "stream_offset": 1,
    "table_copies": 2,
    "table_wakes": 2,
    "tracked": 3,
    "unique": 11,
    "mysql": 9,
}
# The migrations that cannot do without altering `message` or `consumer`, as in ("queues", 17), each with its reason.
MAY_ALTER_QUEUES: dict[tuple[str, int], str] = {}

REWRITES = (
    r"\b(type|modify|change|stored|(big)?serial|identity|auto_increment|engine|set (not null|tablespace|(un)?logged))\b"
    r"|\b(unique|primary key)\b(?! using index)|\b(check|references)\b(?!.*not valid)|default [\w.]+ ?\("
)


def breaches(sql, version=2, is_postgres=True, may_alter_queues=False):
    """Yield what a migration does against the rule. The bodies of functions are not run by it, and so are left out."""
    sql = re.sub(r"\bas (\$\w*\$).*?\1", "", sql, flags=re.DOTALL).replace("{schema}.", "").replace("streamfw_", "")
    statements = [" ".join(statement.lower().split()) for statement in sql.split(";") if statement.strip()]
    new_tables = set(re.findall(r"create (?:unlogged )?table (?:if not exists )?(\w+)", " ".join(statements)))
    locked = set()
    for statement in statements:
        if match := re.search(r"(?:alter table|prefer_lz4\('|create trigger .* on) ?(\w+)(.*)", statement):
            locked |= {match[1]} - new_tables
            if match[1] not in new_tables and re.search(REWRITES, match[2]):
                yield "rewrites or scans a table"
        elif match := re.match(r"create (?:unique )?index (?!concurrently).*?\bon (\w+)", statement):
            if is_postgres and match[1] not in new_tables:
                yield "blocks writers for an index"
        elif re.match(r"(drop index (?!concurrently if exists)|reindex|cluster|vacuum|lock|update|delete)", statement):
            yield "blocks writers"
    if locked & {"message", "consumer"} and not may_alter_queues:
        yield "alters the queues"
    if is_postgres and len(locked) > 1:
        yield "holds one lock while it waits for another"

    concurrent = r"create (unique )?index concurrently \w+ on |drop index concurrently if exists "
    if "concurrently" in sql.lower() and not all(re.match(concurrent, statement) for statement in statements):
        yield "mixes concurrent indexes with other statements"
    if "concurrently" in sql.lower() and (version == 1 or " index concurrently " not in sql):
        yield "would not be built concurrently"


def test_new_migrations_keep_the_rule():
    folders = {path.name: path for path in (ROOT / "streamfw_postgres/migrations").iterdir()}
    folders["mysql"] = ROOT / "streamfw_mysql/migrations"
    assert folders.keys() >= BEFORE_THE_RULE.keys()
    found = [
        f"{name} {migration.version} {breach}"
        for name, folder in folders.items()
        for migration in read_migrations(folder)[BEFORE_THE_RULE.get(name, 0) :]
        for breach in breaches(
            migration.sql, migration.version, name != "mysql", (name, migration.version) in MAY_ALTER_QUEUES
        )
    ]
    assert found == []


@pytest.mark.parametrize(
    ("sql", "breach"),
    [
        ("create index concurrently a on {schema}.job (a);\ndrop index concurrently if exists {schema}.b;", None),
        ("create table {schema}.a (id serial); create index b on {schema}.a (id);", None),
        ("alter table {schema}.job add a int not null default 0;", None),
        ("create function {schema}.f() returns void as $body$ select 1; update job set a = 1; $body$;", None),
        ("create index a on {schema}.job (a);", "blocks writers for an index"),
        ("drop index {schema}.a;", "blocks writers"),
        ("update {schema}.job set a = 1;", "blocks writers"),
        ("alter table {schema}.job alter a type bigint;", "rewrites or scans a table"),
        ("alter table {schema}.job add a uuid default gen_random_uuid();", "rewrites or scans a table"),
        ("alter table streamfw_job add a int as (b) stored;", "rewrites or scans a table"),
        ("alter table {schema}.message add a int;", "alters the queues"),
        ("alter table streamfw_consumer add a int;", "alters the queues"),
        ("alter table a add a int; alter table b add a int;", "holds one lock while it waits for another"),
        ("select 1; create index concurrently a on job (a);", "mixes concurrent indexes with other statements"),
        ("CREATE INDEX CONCURRENTLY a on job (a);", "would not be built concurrently"),
    ],
)
def test_the_check_finds(sql, breach):
    assert list(breaches(sql)) == ([breach] if breach else [])
