"""An assertion of a live test app finds a committed row of the outbox on each server, without `settle`."""

from contextlib import closing

import psycopg2
import pytest

from streamfw import App
from streamfw.outbox import Outbox
from streamfw.testing import TestApp


@pytest.mark.parametrize("server", ["postgres", "mysql"])
async def test_only_a_committed_message_counts(request, server):
    if server == "postgres":
        request.getfixturevalue("migrated")
        url = request.getfixturevalue("database").dsn
        using = psycopg2.connect(url)
    else:
        mysql = request.getfixturevalue("mysql")
        url = mysql.url
        using = mysql.connect(autocommit=False)
    app = App(name="shop", brokers={"default": "memory://", "db": url}, store="db", outbox=Outbox(relay=False))
    with closing(using):
        async with TestApp(app, live=True) as tb:
            await app.publish("orders", 1, using=using)
            tb.assert_published("orders", times=0)
            using.rollback()
            await app.publish("orders", 2, using=using)
            using.commit()
            assert [record.value for record in tb.published("orders")] == [2]
