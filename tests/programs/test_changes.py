"""A table's changes arrive as psycopg reads its rows. Inserts are read by generated functions, and updates are not."""

import pytest

pytestmark = pytest.mark.postgres

TABLE = """
create table product (
    id bigint primary key, code uuid, unused text, name text, price numeric(12, 2), "% off" float8, is_sold bool,
    added_at timestamptz, best_before date, lead_time interval, tags text[], details jsonb, photo bytea
)
"""
CHANGES = [
    r"""
    insert into product values (
        1, gen_random_uuid(), 'skipped', E'Earl "Grey"\\ 100% ü\n', 19.90, 0.1, true, '2026-03-01 09:30:00.25+01',
        '2027-02-28', '2 days 03:00', array['a,b', null, 'NULL', '"', ''], '{"cups": [1, 2.5], "by": null}', '\x00ff'
    )
    """,
    """
    insert into product values (
        -9007199254740993, gen_random_uuid(), null, '', -0.05, null, false, '1969-12-31 23:59:59Z',
        null, '-1.5 seconds', '{}', '{}', null
    )
    """,
    "update product set price = 2 * price where id = 1",
]
COLUMNS = 'id, code, name, price, "% off", is_sold, added_at, best_before, lead_time, tags, details, photo'


@pytest.fixture(autouse=True)
def table(project, sql):
    project.add("changes")
    sql.execute(TABLE)
    sql.execute("set timezone = 'UTC'")


def change_products(sql):
    """Make the changes, and return each new row as psycopg reads it: with the Struct's columns, and the model's."""
    structs = []
    models = []
    for change in CHANGES:
        row = sql.execute(f"{change} returning {COLUMNS}").fetchone()
        structs.append(repr(row))
        models.append(repr(row[:4] + row[5:]))  # the model has no discount
    return structs, models


def test_subscribers_get_the_rows_of_the_log(project, sql):
    project.run("streamfw", "postgres", "wal", "--app", "follow:app")
    structs, models = change_products(sql)
    lines = project.start("streamfw", "run", "follow:app").stop_after(lines=6)
    assert [line.removeprefix("struct ") for line in lines if line.startswith("struct")] == structs
    assert [line.removeprefix("model ") for line in lines if line.startswith("model")] == models


@pytest.mark.parametrize("envelope", ["change", "debezium"])
def test_a_capture_sends_the_rows_of_the_log(project, sql, database, envelope):
    def has_slot():
        ready = "select 1 from pg_replication_slots where database = current_database() and confirmed_flush_lsn > '0/0'"
        return sql.execute(ready).fetchone()

    settings = f'tables = ["product"]\nenvelope = "{envelope}"\ngroup = "{database.database}"\n'
    if envelope == "debezium":
        settings += "[debezium]\nschemas = true\n"
    (project.folder / "capture.toml").write_text(settings)
    urls = {"STREAMFW_SOURCE": database.dsn, "STREAMFW_TARGET": database.dsn}
    capture = project.start("streamfw", "capture", "capture.toml", "--create", **urls)
    capture.until(has_slot)

    structs, _ = change_products(sql)
    assert project.start("python", "read_captured.py", envelope).stop_after(lines=3) == structs
    capture.stop()
