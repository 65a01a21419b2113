"""Mistakes in the use of an ORM are named, and commit nothing by accident."""

import pytest
from sqlalchemy.exc import InvalidRequestError

from streamfw import App
from streamfw.errors import BrokerUnavailable
from streamfw.orm.django import Database
from tests.services.django import alias_of

from .test_in_test_apps import on_sqlite


@on_sqlite
@pytest.mark.parametrize("kind", ["session", "async session"])
async def test_an_invalid_request_fails_its_message(site, kind, caplog):
    async def work(n, access):
        await access.write(n)
        raise InvalidRequestError("not persisted")

    async with site.subscriber(kind, work, attempts=1) as (handler, components):
        await site.handled(App(handler, name="default", broker=site.url, components=components), [1])
    assert (site.sales(), site.waiting("orders.dead")) == ([], [1])
    assert "not persisted" in caplog.text


async def test_a_database_of_django_that_is_unknown_or_cannot_be_opened(tmp_path):
    database = Database(alias_of(f"sqlite:///{tmp_path}/missing/shop.db"))
    with pytest.raises(BrokerUnavailable, match="unable to open"):
        await database.lend(None)
    await database.close()
    assert list(Database("unknown").check(None)) == ["settings.DATABASES has no 'unknown'"]
