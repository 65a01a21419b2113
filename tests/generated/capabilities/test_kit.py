"""The conformance kit over combinations of capabilities that none of our brokers has."""

import pytest

from streamfw.message import Headers
from streamfw.testing.conformance import BrokerConformance
from streamfw.testing.conformance._app_backlog import AppBacklogConformance
from streamfw.testing.conformance._kit import outgoing

from .broker import GeneratedBroker
from .combinations import EACH_PAIR, EACH_VALUE

CASES = [
    *(pytest.param(one, id=f"values{number}") for number, one in enumerate(EACH_VALUE)),
    *(pytest.param(one, id=f"pairs{number}", marks=pytest.mark.repetition) for number, one in enumerate(EACH_PAIR)),
]


class TestGeneratedBroker(BrokerConformance, AppBacklogConformance):
    @pytest.fixture(params=CASES)
    def broker(self, request):
        print(request.param)  # shown with a failure
        broker = GeneratedBroker(capabilities=request.param)
        yield broker
        assert broker.violations == []

    async def interrupt(self, broker):
        broker.cut()
        return True

    def unpublishable(self, broker, name):
        return outgoing(name, headers=Headers.of((("null", None),)))
