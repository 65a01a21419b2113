"""No silent downgrade, and the suite's own completeness. These tests need no server."""

import pytest

from streamfw import Limit, Publisher
from streamfw.broker import PROMISES
from streamfw.observe.promises import exceptions_of
from streamfw.testing.conformance._cell import subscription_of

from . import test_crashes, test_order, test_outcomes, test_promises, test_sharing, test_waiting  # noqa: F401, they fill NAMED
from .cell import ALL, CELLS, NAMED, PROMISING, assert_refused, plan_of, refusal
from .forms import FORMS, ONLY_PROMISES
from .service import Service


@pytest.mark.parametrize("name", ALL)
def test_build_reports_all_mistakes_together(name):
    app = Service(plan_of(name), None).app

    @app.subscriber("sales", publishes=Publisher("receipts", broker="missing"))
    async def unbound(number: int) -> int: ...

    @app.subscriber("returns", wrokers=2)
    async def misspelt(number: int) -> None: ...

    assert_refused(app, "wrokers", "missing", *filter(None, [refusal(name, "order")]))


FEATURES = {
    "passing a retry": {"retries_hold_key": False},
    "max_age": {"max_age": 1},
    "groups": {"groups": ("main", "other")},
    "limit": {"limit": Limit(2)},
    "limit by key": {"limit": Limit(2, by="key")},
    "transactions": {"transactional": True},
    "order by partition": {"ordered_by": "partition"},
}


@pytest.mark.slow
@pytest.mark.parametrize("feature", FEATURES)
def test_each_form_refuses_what_it_lacks(feature):
    for name in CELLS:
        if words := refusal(name, feature):
            assert_refused(Service(plan_of(name, **FEATURES[feature]), None).app, words)


def test_the_slice_has_every_form():
    assert {name.partition("-")[0] for name in NAMED} == FORMS.keys() - ONLY_PROMISES


@pytest.mark.parametrize("name", PROMISING)
def test_a_subscriber_is_told_its_own_exceptions(name):
    plan = plan_of(name, attempts=3)
    app = Service(plan, None).app
    app.build()
    subscriber = app.snapshot().subscribers[0]  # a store adds its relay
    told = dict(subscriber.guarantees)
    assert {promise for promise in PROMISES if told[promise] != PROMISES[promise]} == exceptions_of(
        *subscription_of(plan)
    ).keys()
    assert name.endswith("-none") or "returned to the broker" not in told["retries"]
