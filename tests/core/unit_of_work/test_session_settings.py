"""Which statements change a connection beyond their transaction. `programs/test_tenants.py` has the consequences."""

import pytest

from streamfw.unit_of_work.session_settings import changes_session


@pytest.mark.parametrize(
    ("sql", "values", "is_change"),
    [
        ("select set_config('a', lower('B'), TRUE)", (), False),
        ("select set_config('a', 'b', 't')", (), False),
        ("select set_config('a', 'b', is_local => true)", (), False),
        ("select set_config('a', 'b', 'f')", (), True),
        ("select set_config('a', 'b', coalesce(false, true))", (), True),
        ("select set_config('a', 'b', not true)", (), True),
        ("select set_config('a', 'b', true), set_config('c', 'd', is_local) from setting", (), True),
        ("select 'set_config(1, 2, false)'", (), False),
        ("select set_config($2, $3, $1::BOOLEAN)", [[True, "a", "b"]], False),
        ("select set_config($1, $2, cast($3 as bool))", [["a", "b", True]], False),
        ("select set_config($1, $2, $3)", [["a", "b", True], ["a", "b", None]], True),
        ("select set_config($1, $2, $3)", (), True),
        ("select set_config($1, $2, $3)", None, False),
        ("select set_config($1, $2, false)", None, True),
        ("select 1 %% 2, set_config('a', %s, %s)", [["b", True]], False),
        ("select set_config('a', %s::text, %s)", [[True, False]], True),
        ("select set_config('a', 'b', %(isLocal)s)", [{"isLocal": True}], False),
    ],
)
def test_set_config_is_a_change_unless_it_is_known_to_be_local(sql, values, is_change):
    assert changes_session(sql, values, "postgresql") is is_change


@pytest.mark.parametrize(
    ("sql", "is_change"),
    [
        ("/*!40014 SET FOREIGN_KEY_CHECKS=0 */", True),
        ("/*M!100100 set @tenant = 1 */", True),
        ("/*! */ use acme", True),
        ("/* set @tenant = 1 */ select */* ; set @tenant = 1 */ from visit", False),
    ],
)
def test_an_executable_comment_of_mysql_is_code(sql, is_change):
    assert changes_session(sql, (), "mysql") is is_change
