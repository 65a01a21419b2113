"""A handler whose service layer has engines of its own. Each message is the URL of the one that it writes with."""

import asyncio

import django
from django.conf import settings
from django.db import connection, transaction
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused

SELL = "insert into sale values (1)"

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql"}})
django.setup()


def write_with_django(url):
    login = {"HOST": url.host, "PORT": url.port, "NAME": url.database, "USER": url.username, "PASSWORD": url.password}
    connection.settings_dict.update(login)
    try:
        with transaction.atomic():
            connection.cursor().execute(SELL)
    finally:
        connection.close()


def write_with_engine(url):
    with create_engine(url).begin() as writer:
        writer.execute(text(SELL))


async def write(url):
    if url.drivername == "django":
        await asyncio.to_thread(write_with_django, url)
    elif url.get_dialect().is_async:
        async with create_async_engine(url).begin() as writer:
            await writer.execute(text(SELL))
    else:
        await asyncio.to_thread(write_with_engine, url)


@subscriber("orders", transactional=True, attempts=1)
async def sell(url: str) -> None:
    try:
        await write(make_url(url))
    except BrokerRefused:
        print("refused")
    else:
        print("stored")


App(sell, name="shop").run()
