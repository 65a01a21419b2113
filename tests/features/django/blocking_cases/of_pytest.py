"""What pytest-django runs in the project of `test_blocking`."""

import pytest
from shop.handlers import app, work
from shop.models import Order
from shop.of_testcase import noted, publish_three, ship

from streamfw.testing import SyncTestApp


@pytest.fixture
def tb():
    with SyncTestApp(app) as tb:
        yield tb


@pytest.mark.parametrize(
    "_", [pytest.param(one, marks=pytest.mark.django_db(transaction=one)) for one in (False, True)]
)
def test_handlers_see_the_rows_of_the_test(tb, _):
    for name in ("plain", "atomic", "awaiting", "child"):
        work[name] = ship
        tb.publish(name, Order.objects.create().id)
    publish_three()
    tb.settle()
    assert Order.objects.filter(shipped=True).count() == 4 and noted(tb) == [1, 3]


def test_a_test_without_the_database_cannot_reach_it_through_a_handler(tb):
    work["plain"] = work["atomic"] = ship
    for name in ("plain", "atomic"):
        tb.publish(name, 1)
        with pytest.raises(RuntimeError, match="Database access not allowed"):
            tb.settle()
