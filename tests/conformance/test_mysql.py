"""The conformance suites over MySqlBroker."""

import asyncio
from dataclasses import replace

import pytest

from streamfw.testing.conformance import BrokerConformance
from streamfw_mysql import MySqlBroker

from .inherited import GUARANTEES, repeats_inherited

pytestmark = pytest.mark.mysql


@repeats_inherited(*GUARANTEES)
class TestLeases(BrokerConformance):
    grace = 15.0
    patience = 25.0  # less than a lease
    quiet = 0.3
    form = "lease"

    @pytest.fixture
    def broker(self, mysql):
        self.database = mysql
        return self.another(None)

    def another(self, broker):
        return MySqlBroker(self.database.url, form=self.form, max_body=2 << 20, poll=0.1, ssl_mode="disabled")

    def unreachable(self, broker, password):
        return MySqlBroker(replace(self.database, password=password).url)

    async def interrupt(self, broker):
        await asyncio.to_thread(self.database.kill_sessions)
        return True


@pytest.mark.repetition
class TestRowLocks(TestLeases):
    form = "rowlock"
