"""What a statement leaves in its transaction, and on which tables it relies."""

from unittest.mock import Mock

import pytest

from streamfw.orm.sqlalchemy_functions import effect_with_functions, forget_functions
from streamfw.orm.statement_effects import NAMED_LOCKS, Effect, parse_statement


@pytest.mark.parametrize(
    ("sql", "effect", "tables"),
    [
        ("insert into a values ('update')", "WRITE", ""),
        ("/* note */ insert into a values (1)", "WRITE", ""),
        ("insert into a values (1) on conflict (id) do update set n = 2", "WRITE", "a"),
        ('UPDATE ONLY shop."a" SET n = 1', "WRITE", "a"),
        ("delete from a where id in (select id from b)", "WRITE", "a b"),
        ("select x, y from a, b join c order by x, y", "READ", "a b c"),
        ("select * from a for update nowait", "LOCK", "a"),
        ("select * from a lock in share mode", "LOCK", "a"),
        ("lock table a", "LOCK", "a"),
        ("select 1 into @n;", "READ", ""),
        ("copy (select * from a) to stdout", "READ", "a"),
        ("copy (delete from a returning id) to stdout", "WRITE", "a"),
        ("reset role", "STATE", ""),
    ],
)
@pytest.mark.parametrize("padding", [0, 10_000])
def test_the_effect_and_the_tables(sql, effect, tables, padding):
    statement = parse_statement(sql + " " * padding)
    assert (statement.effect.name, statement.tables) == (effect, set(tables.split()))


def test_a_named_lock_counts_as_a_table():
    assert parse_statement("select get_lock('a', 1)") == ("select", Effect.LOCK, {"get_lock"}, {NAMED_LOCKS})


def test_the_database_is_asked_once_about_each_function():
    connection = Mock()
    connection.dialect.name = "mysql"
    cursor = connection.connection.cursor()
    cursor.fetchall.return_value = [("sell",)]
    for sql, effect, queries in [
        ("update a set n = abs(n)", Effect.WRITE, 0),
        ("select abs(1), sell(1)", Effect.WRITE, 1),
        ("select abs(1)", Effect.READ, 1),
        ("select max(1), sell(1)", Effect.WRITE, 2),
    ]:
        assert effect_with_functions(connection, parse_statement(sql)) is effect
        assert cursor.execute.call_count == cursor.close.call_count == queries
    cursor.fetchall.return_value = [("abs",)]
    forget_functions(connection.dialect)
    assert effect_with_functions(connection, parse_statement("select abs(1)")) is Effect.WRITE
