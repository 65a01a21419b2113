"""Parameters that providers write for other clients, and free text in a URL."""

import pytest

from streamfw_kafka import settings as kafka
from streamfw_postgres import settings as postgres
from streamfw_postgres import settings as postgres_settings


@pytest.mark.parametrize(
    ("query", "mode"),
    [
        ("pgbouncer=true", "transaction"),
        ("pgbouncer=true&pool_mode=session", "session"),
        ("supa=base-pooler.x&prepared_statement_cache_size=0", "auto"),
    ],
)
def test_parameters_for_poolers(query, mode):
    found = postgres.parse_settings(f"postgres://db/shop?sslmode=require&{query}")
    assert (found.dsn, found.pool_mode) == ("postgres://db/shop?sslmode=require", mode)


def test_an_ignored_parameter_takes_no_other_along():
    with pytest.raises(ValueError, match="pgbouncer"):
        postgres.parse_settings("postgres://db/shop?pgbouncer=true?sslmode=require")


def test_all_hosts_of_sqlalchemy_are_kept():
    assert (
        postgres.parse_settings("postgresql+asyncpg:///shop?host=a:1&host=b:2").dsn == "postgresql:///shop?host=a:1,b:2"
    )


def test_free_text_may_have_an_equals_sign():
    assert kafka.parse_settings("kafka://k/?client_id=shop;zone=a").client_id == "shop;zone=a"
    with pytest.raises(ValueError, match="must follow after '&'"):
        kafka.parse_settings("kafka://k/?client_id=shop;sasl.password=a")


@pytest.mark.parametrize(("path", "kept"), [("shop#staging", "shop"), ("shop@eu", "shop@eu")])
def test_unusual_postgres_urls_of_the_last_release(path, kept):
    assert postgres_settings.parse_settings(f"postgres://me:pw@db/{path}").dsn == f"postgres://me:pw@db/{kept}"


@pytest.mark.parametrize("own", ["", "?sslmode=disable"])
def test_a_direct_url_is_not_silently_weaker(own):
    tls = "?sslmode=verify-full&channel_binding=require"
    settings = postgres_settings.parse_settings(f"postgres://pooler/shop{tls}", direct_url=f"postgres://db/shop{own}")
    assert settings.direct_url == f"postgres://db/shop{own or tls}"
