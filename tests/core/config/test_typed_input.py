"""URLs, variables and files as they are typed. Nothing here connects."""

import os
import re
from pathlib import Path

import pytest

from streamfw import App, subscriber
from streamfw.config import load
from streamfw.config.brokers import make_broker
from streamfw.errors import ConfigError, redact
from streamfw.inbox import Inbox
from streamfw.outbox import Tracked

URLS = ["postgres://me:s3%40cr3t@a:1,b:2/shop", "kafka+tls://me:s3%40cr3t@a:1,b:2", "amqp://me:s3%40cr3t@a:1,b:2/shop"]


@pytest.mark.parametrize("url", URLS)
def test_pasted_urls_mean_the_clean_one(url):
    clean = make_broker("b", url)
    for typed in (
        *(f'"{url}"', f" '{url}'\r\n", f"\ufeff“{url}”\xa0", f"{url}?&", url.capitalize()),
        *(url.replace("%40", "@"), url.replace(",", ", ")),
    ):
        for broker in (make_broker("b", typed), type(clean)(typed)):
            assert broker._settings == clean._settings
            assert "cr3t" not in repr(broker)


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg", "psycopg2"])
def test_urls_of_sqlalchemy(driver, tmp_path):
    (tmp_path / "s.toml").write_text('[brokers.default]\nurl = "postgres://old/shop"\nschema = "mine"')
    variables = {"STREAMFW_BROKERS__DEFAULT__URL": f'"postgresql+{driver}://h/shop?ssl=require"\r'}
    options = load(tmp_path / "s.toml", variables).brokers["default"]
    broker = make_broker("b", options.pop("url"), options)
    assert (broker._settings.dsn, broker.schema) == ("postgresql://h/shop?sslmode=require", "mine")


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("host=h password=s3cr3t dbname=shop", "list of name=value"),
        ("Host=h;Password=s3cr3t", "list of name=value"),
        ("Endpoint=sb://h/;SharedAccessKey=s3cr3t", "before its scheme"),
        ("psql 'postgres://me:s3cr3t@h/shop'", "before its scheme"),
        ("jdbc:postgresql://h/shop?password=s3cr3t", "before its scheme"),
        ('"postgres://me:s3cr3t@h/shop', "before its scheme"),
        ("postgres://me:s3cr3t@h/sh\nop", "line break"),
        ("s3cr3t", "has no known scheme; installed brokers: "),
        ("P@s3cr3t", "has no known scheme"),
        ("a/s3cr3t+x=", "has no known scheme"),
        ("s3cr3t==", "name=value"),
        ("postgres://me:a@s3cr3t/x@h/shop", "percent-encoded"),
        ("postgres://me:12?s3cr3t@h/shop", "percent-encoded"),
        ("postgres://me:12#s3cr3t@h/shop", "percent-encoded"),
        ("postgres://h/shop&password=s3cr3t", "begin with '?'"),
        ("postgres://h/shop password=s3cr3t", "begin with '?'"),
        ("postgres://h/shop?sslmode=require?password=s3cr3t", "after '&'"),
        ("postgres://h/shop?password=a&s3cr3t", "%26"),
        ("amqp://h/?password=a&s3cr3t", "%26"),
        ("amqp://h/?heartbeat=5?password=s3cr3t", "heartbeat"),
        ("postgres://h/shop?sslmode=required", "require, verify-ca"),
        ("postgres://h/shop?ssl=true&sslmode=disable", "contradict"),
        ("postgres://h/shop?gssencmode=require", "gssencmode='require'"),
        ("kafka+ssl://h", "kafka+tls://"),
        pytest.param("kafka://" + "h" * 200_000, "the limit is 131,072", id="long"),
    ],
)
def test_one_mistake_gives_one_line_without_the_password(url, said):
    @subscriber("orders", publishes="shipped")
    async def ship(order: int) -> int: ...

    with pytest.raises(ExceptionGroup) as caught:
        App(ship, brokers={"default": url}).build()
    (error,) = map(str, caught.value.exceptions)
    assert said in error and "\n" not in error
    assert "s3cr3t" not in error + redact(url)


def test_a_url_in_place_of_a_brokers_name_shows_no_password():
    url = "postgres://me:s3cr3t@h/shop"

    @subscriber("orders", broker=url)
    async def ship(order: int) -> None: ...

    @subscriber("orders", middleware=[Inbox(url), Tracked(url, ["orders"])])
    async def bill(order: int) -> None: ...

    with pytest.raises(ExceptionGroup) as caught:
        App(ship, bill, broker="memory://", outbox=url).build()
    errors = "\n".join(map(str, caught.value.exceptions))
    assert errors.count("there is no broker 'postgres://me@h/shop'") == 4
    assert "s3cr3t" not in errors


def test_values_of_variables():
    given = {"LOG_LEVEL": "INFO\r", "WAIT": "30 ", "THREADS": "'3'", "UVLOOP": "No", "HTTP_TOKEN": "' a '\r"}
    found = load(os.devnull, {f"STREAMFW_{name}": value for name, value in given.items()})
    assert [getattr(found, name.lower()) for name in given] == ["info", 30, 3, False, "' a '"]


@pytest.mark.parametrize("variable", ["NAME", "SUBSCRIBERS__SHIP__GROUP", "BROKERS__DEFAULT__SCHEMA"])
@pytest.mark.parametrize("value", ['"shop"', "shop ", "shop\r"])
def test_a_name_never_becomes_another_one(variable, value):
    with pytest.raises(ConfigError, match=f"STREAMFW_{variable}: .* than 'shop'"):
        load(os.devnull, {f"STREAMFW_{variable}": value})


@pytest.mark.parametrize(
    ("before", "part", "after"),
    [("a=", "[", ""), ("a=", "{a=", ""), ("", "a.", "a=1"), ("[", "'a' . ", "a]"), ("a={b=1,", '"a".', "a=1}")],
)
def test_limits_of_a_file(tmp_path, before, part, after):
    file = tmp_path / "s.toml"
    file.write_text(before + part * 100_000 + after)
    with pytest.raises(ConfigError, match="more than 32 levels"):
        load(file, {})
    os.truncate(file, 2 << 30)
    with pytest.raises(ConfigError, match="larger than 1,048,576 bytes"):
        load(file, {})


@pytest.mark.parametrize("scheme", ["postgres", "kafka+tls", "amqp"])
async def test_a_password_function_by_name(scheme):
    url = f"{scheme}://me@h"
    password = make_broker("b", url, {"password_function": "os:getcwd"})._settings.password
    assert password is os.getcwd or await password.read() == os.getcwd()
    for target, said in (("os:nothing", "cannot be imported"), ("os:sep", "not a function"), ("x", "module:function")):
        with pytest.raises(ConfigError, match=f"b.password_function: .*{said}"):
            make_broker("b", url, {"password_function": target})


def test_the_settings_of_the_page_about_hosting(tmp_path):
    page = (Path(__file__).parents[3] / "docs/brokers/managed-servers.md").read_text()
    (tmp_path / "secret").write_text("word")
    page = re.sub(r"/run/secrets/[\w-]+", str(tmp_path / "secret"), page).replace("tokens:rds", "os:getcwd")
    urls = [f'brokers.default.url = "{url}"' for url in re.findall(r"`(\S+://\w\S+)`", page)]
    blocks = re.findall(r"```toml\n(.*?)```", page, re.S)
    assert urls and blocks
    for text in blocks + urls:
        (tmp_path / "s.toml").write_text(text)
        App(config=tmp_path / "s.toml").build()
